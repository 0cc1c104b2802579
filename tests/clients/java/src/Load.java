import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicLong;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

/**
 * Writes and reads without a pause, each thread its own keys in all regions, and checks that it reads
 * what it wrote last. An error that the client gives its user ends the program.
 *
 * <p>The input says {@code progress}: answered once each thread has done some rounds more; and {@code
 * stop}.
 */
public class Load {
  private static final int THREADS = 4;
  private static final int KEYS = 64;
  private static final int ROUNDS = 20;

  private static volatile boolean stopped;

  public static void main(String[] args) throws Exception {
    TiConfiguration conf = TiConfiguration.createRawDefault(args[0]);
    // A call may span an election, which is not an error. The timeout of each attempt is the
    // client's default, unless the test sets it with a system property.
    conf.setRawKVReadTimeoutInMS(60_000);
    conf.setRawKVWriteTimeoutInMS(60_000);
    conf.setRawKVBatchReadTimeoutInMS(60_000);
    conf.setRawKVBatchWriteTimeoutInMS(60_000);
    conf.setRawKVScanTimeoutInMS(60_000);
    try (TiSession session = TiSession.create(conf);
        RawKVClient client = session.createRawClient()) {
      List<Worker> workers = new ArrayList<>();
      for (int i = 0; i < THREADS; i++) {
        workers.add(new Worker(client, i));
      }
      workers.forEach(Thread::start);
      progress(workers);
      BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
      for (String line = input.readLine(); "progress".equals(line); line = input.readLine()) {
        progress(workers);
      }
      stopped = true;
      long slowest = 0;
      for (Worker worker : workers) {
        worker.join();
        slowest = Math.max(slowest, worker.slowestMs);
      }
      System.out.println("stopped, the slowest call took " + slowest + " ms");
    }
  }

  private static void progress(List<Worker> workers) throws Exception {
    long all = 0;
    for (Worker worker : workers) {
      long wanted = worker.rounds.get() + ROUNDS;
      while (worker.rounds.get() < wanted) {
        Thread.sleep(10);
      }
      all += worker.rounds.get();
    }
    System.out.println("progress " + all);
  }

  private static class Worker extends Thread {
    final AtomicLong rounds = new AtomicLong();
    long slowestMs;
    private final RawKVClient client;
    private final int number;

    Worker(RawKVClient client, int number) {
      this.client = client;
      this.number = number;
    }

    @Override
    public void run() {
      try {
        for (long round = 1; !stopped; round++) {
          round(round);
          rounds.incrementAndGet();
        }
      } catch (Throwable e) {
        e.printStackTrace();
        System.out.println("failed: " + e);
        System.out.flush();
        Runtime.getRuntime().halt(1);
      }
    }

    private void round(long round) throws Exception {
      ByteString key = key((int) (round % KEYS));
      ByteString value = ByteString.copyFromUtf8("value " + round);
      timed(() -> client.put(key, value));
      timed(() -> same(client.get(key), Optional.of(value)));
      if (round % 8 == 0) {
        Map<ByteString, ByteString> pairs = new HashMap<>();
        for (int i = 0; i < KEYS; i++) {
          pairs.put(key(i), value);
        }
        timed(() -> client.batchPut(pairs));
        timed(() -> same(values(client.batchGet(new ArrayList<>(pairs.keySet()))), pairs));
        ByteString end = key.concat(ByteString.copyFromUtf8("~"));
        timed(() -> same(values(client.scan(key, end, 10)), Map.of(key, value)));
        timed(() -> client.delete(key));
        timed(() -> same(client.get(key), Optional.empty()));
      }
    }

    /** One of this thread's keys, which lie evenly among all keys. */
    private ByteString key(int i) {
      byte[] first = {(byte) (i * 256 / KEYS)};
      return ByteString.copyFrom(first).concat(ByteString.copyFromUtf8("load " + number));
    }

    private void timed(Runnable call) {
      long begun = System.nanoTime();
      call.run();
      slowestMs = Math.max(slowestMs, (System.nanoTime() - begun) / 1_000_000);
    }
  }

  private static Map<ByteString, ByteString> values(List<KvPair> found) {
    Map<ByteString, ByteString> values = new HashMap<>();
    found.forEach(pair -> values.put(pair.getKey(), pair.getValue()));
    return values;
  }

  private static void same(Object found, Object wanted) {
    if (!found.equals(wanted)) {
      throw new AssertionError(found + " and not " + wanted);
    }
  }
}
