import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.tikv.common.BytePairWrapper;
import org.tikv.common.ByteWrapper;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.common.exception.KeyException;
import org.tikv.common.util.BackOffer;
import org.tikv.common.util.ConcreteBackOffer;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.shade.com.google.protobuf.ByteString;
import org.tikv.txn.KVClient;
import org.tikv.txn.TwoPhaseCommitter;

/**
 * Runs transactions with the client, which offers snapshot reads and the steps of an optimistic
 * two-phase commit. Ends with an exception at the first wrong result.
 *
 * <p>Arguments: the nodes, {@code calls}, {@code bank} or {@code sharing}, and {@code v1} or {@code
 * v2}. {@link Sharing} also takes the names of its user and of the other one.
 */
public class Transactions {
  /** The test splits regions at every thousandth key, and between the accounts. */
  private static final int KEYS_PER_REGION = 1000;

  private static final int REGIONS = 4;
  private static final int ACCOUNTS = 40;
  private static final int OPENING_BALANCE = 100;
  private static final int TELLERS = 2;

  /** Successes of each worker between two lines "progress". */
  private static final int STEPS_PER_REPORT = 5;

  /** Only detects a hang. */
  static final int HANG_MS = 120_000;

  /** The client retries even a write conflict until its backoff budget is spent. */
  private static final int CONFLICT_BUDGET_MS = 200;

  /** To resolve a lock, the client retries a dead node until its backoff budget is spent. */
  private static final int AUDIT_BUDGET_MS = 1000;

  private static final long SHORT_TTL_MS = 1;
  static final long TRANSFER_TTL_MS = 1000;
  private static final long LONG_TTL_MS = 3_600_000;

  static TiSession session;
  static KVClient reader;

  public static void main(String[] args) throws Exception {
    // The client's threads would keep the JVM alive.
    Thread.setDefaultUncaughtExceptionHandler(
        (thread, error) -> {
          error.printStackTrace();
          System.exit(1);
        });
    TiConfiguration conf = TiConfiguration.createDefault(args[0]);
    conf.setApiVersion(TiConfiguration.ApiVersion.valueOf(args[2].toUpperCase()));
    session = TiSession.create(conf);
    reader = session.createKVClient();
    if (args[1].equals("bank")) {
      bank();
      System.out.println("the total is unchanged");
    } else if (args[1].equals("sharing")) {
      Sharing.run(args[0], args[3], args[4]);
    } else {
      readsAndWrites();
      conflicts();
      locks();
      largeTransaction(conf.getApiVersion().isV1());
      serviceSafePoint();
      System.out.println("all transactions are correct");
    }
    System.exit(0);
  }

  /** The steps of one commit. The first key is the primary; an empty value deletes a key. */
  static class Commit {
    private final NavigableMap<String, String> pairs;
    private final TwoPhaseCommitter committer;
    private final int budgetMs;
    private final byte[] primary;

    Commit(long start, long ttlMs, int budgetMs, Map<String, String> pairs) {
      this.pairs = new TreeMap<>(pairs);
      this.committer = new TwoPhaseCommitter(session, start, ttlMs);
      this.budgetMs = budgetMs;
      this.primary = bytes(this.pairs.firstKey());
    }

    Commit prewrite() {
      committer.prewritePrimaryKey(budget(budgetMs), primary, bytes(pairs.firstEntry().getValue()));
      committer.prewriteSecondaryKeys(
          primary,
          pairs.entrySet().stream()
              .skip(1)
              .map(pair -> new BytePairWrapper(bytes(pair.getKey()), bytes(pair.getValue())))
              .iterator(),
          budgetMs);
      return this;
    }

    long commitPrimary() {
      long timestamp = now();
      committer.commitPrimaryKey(budget(budgetMs), primary, timestamp);
      return timestamp;
    }

    void run() {
      try {
        long timestamp = prewrite().commitPrimary();
        committer.commitSecondaryKeys(
            pairs.keySet().stream().skip(1).map(key -> new ByteWrapper(bytes(key))).iterator(),
            timestamp,
            budgetMs);
      } finally {
        close();
      }
    }

    private void close() {
      try {
        committer.close();
      } catch (Exception error) {
        throw new AssertionError(error);
      }
    }
  }

  private static void readsAndWrites() {
    List<String> keys = spread(1);
    // Values of up to 255 bytes are stored in the lock and in the commit record.
    for (int size : new int[] {1, 255, 256, 100_000}) {
      String value = "v".repeat(size);
      long before = now();
      write(keys, value);
      long written = now();
      write(keys, "");
      expectValue(keys, before, "");
      expectValue(keys, written, value);
      expectValue(keys, now(), "");
    }
    System.out.println("checked reads and writes");
  }

  private static void conflicts() {
    List<String> keys = spread(2);
    long start = now();
    write(keys, "winner");
    Commit loser = new Commit(start, LONG_TTL_MS, CONFLICT_BUDGET_MS, all(keys, "loser"));
    expectFailure("conflict", loser::run);
    expectValue(keys, now(), "winner");
    System.out.println("checked conflicts");
  }

  private static void locks() {
    List<String> keys = spread(3);
    write(keys, "old");
    Commit live = new Commit(now(), LONG_TTL_MS, HANG_MS, all(keys, "new")).prewrite();
    long during = now();
    expectValue(keys, during, "old");
    // The readers have to commit the secondary keys.
    live.commitPrimary();
    expectValue(keys, during, "old");
    expectValue(keys, now(), "new");

    Commit expired = new Commit(now(), SHORT_TTL_MS, CONFLICT_BUDGET_MS, all(keys, "abandoned"));
    expired.prewrite();
    // Unlike a reader, a writer waits until the locks have expired.
    write(keys.subList(1, 2), "new");
    expectFailure("TxnLockNotFound", expired::commitPrimary);
    expectValue(keys, now(), "new");
    System.out.println("checked locks");
  }

  private static void largeTransaction(boolean canScan) {
    NavigableMap<String, String> pairs = new TreeMap<>();
    for (int number = 0; number < REGIONS * KEYS_PER_REGION; number++) {
      pairs.put(key(number), "value-" + number);
    }
    new Commit(now(), LONG_TTL_MS, HANG_MS, pairs).run();
    List<String> keys = new ArrayList<>(pairs.keySet());
    expect(batchGet(keys, now(), HANG_MS).equals(pairs), "a large batch get");
    // With API v2 the client does not remove the keyspace prefix from the results of a scan.
    if (canScan) {
      List<KvPair> found = reader.scan(string(key(500)), string(key(3500)), now());
      expect(found.size() == 3000, "a scan found " + found.size() + " keys");
      expect(toMap(found).equals(pairs.subMap(key(500), key(3500))), "the pairs of a scan");
    }
    System.out.println("checked a large transaction");
  }

  private static void serviceSafePoint() {
    long point = now();
    long lowest =
        session.getPDClient().updateServiceGCSafePoint("backup", 3600, point, budget(HANG_MS));
    expect(lowest <= point, "the service safe point was refused");
    session.getPDClient().updateServiceGCSafePoint("backup", 0, point, budget(HANG_MS));
  }

  /** Prints "progress" when every worker has made some, and again for each such input line. */
  private static void bank() throws Exception {
    List<String> accounts =
        IntStream.range(0, ACCOUNTS)
            .mapToObj(number -> String.format("account-%02d", number))
            .collect(Collectors.toList());
    write(accounts, String.valueOf(OPENING_BALANCE));
    List<Runnable> steps = new ArrayList<>(Collections.nCopies(TELLERS, () -> transfer(accounts)));
    steps.add(() -> audit(accounts, AUDIT_BUDGET_MS));
    AtomicBoolean stop = new AtomicBoolean();
    AtomicLongArray successes = new AtomicLongArray(steps.size());
    List<Thread> workers = new ArrayList<>();
    for (Runnable step : steps) {
      int worker = workers.size();
      Runnable loop =
          () -> {
            while (!stop.get()) {
              try {
                step.run();
                successes.incrementAndGet(worker);
              } catch (RuntimeException error) {
                // The client has no exception class for conflicts. A wrong total is an Error.
                System.out.println("worker " + worker + ": " + error);
              }
            }
          };
      workers.add(new Thread(loop));
    }
    workers.forEach(Thread::start);
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
    do {
      long until = System.nanoTime() + HANG_MS * 1_000_000L;
      for (int worker = 0; worker < workers.size(); worker++) {
        long goal = successes.get(worker) + STEPS_PER_REPORT;
        while (successes.get(worker) < goal) {
          expect(System.nanoTime() < until, "worker " + worker + " makes no progress");
          Thread.sleep(20);
        }
      }
      System.out.println("progress");
    } while ("progress".equals(input.readLine()));
    stop.set(true);
    for (Thread worker : workers) {
      worker.join();
    }
    audit(accounts, HANG_MS);
  }

  private static void transfer(List<String> accounts) {
    ThreadLocalRandom random = ThreadLocalRandom.current();
    int first = random.nextInt(ACCOUNTS);
    String from = accounts.get(first);
    String to = accounts.get((first + random.nextInt(1, ACCOUNTS)) % ACCOUNTS);
    int amount = random.nextInt(OPENING_BALANCE);
    long start = now();
    Map<String, String> balances =
        Map.of(
            from, String.valueOf(balance(get(from, start)) - amount),
            to, String.valueOf(balance(get(to, start)) + amount));
    new Commit(start, TRANSFER_TTL_MS, CONFLICT_BUDGET_MS, balances).run();
  }

  private static void audit(List<String> accounts, int budgetMs) {
    Map<String, String> found = batchGet(accounts, now(), budgetMs);
    long total = found.values().stream().mapToLong(Transactions::balance).sum();
    expect(found.size() == ACCOUNTS && total == ACCOUNTS * OPENING_BALANCE, "accounts: " + found);
    try {
      // Each read makes the commits that are in flight fail, so leave them some time.
      Thread.sleep(50);
    } catch (InterruptedException error) {
      throw new AssertionError(error);
    }
  }

  private static long balance(String value) {
    expect(value.matches("-?[0-9]+"), "a balance is \"" + value + "\"");
    return Long.parseLong(value);
  }

  private static void write(List<String> keys, String value) {
    new Commit(now(), LONG_TTL_MS, HANG_MS, all(keys, value)).run();
  }

  private static String get(String key, long timestamp) {
    return reader.get(string(key), timestamp).toStringUtf8();
  }

  static Map<String, String> batchGet(List<String> keys, long timestamp, int budgetMs) {
    List<ByteString> list = keys.stream().map(Transactions::string).collect(Collectors.toList());
    // A KVClient would apply the locks that one read may skip to later reads as well.
    try (KVClient client = session.createKVClient()) {
      return toMap(client.batchGet(budget(budgetMs), list, timestamp));
    }
  }

  /** An empty value means that the keys do not exist. */
  private static void expectValue(List<String> keys, long timestamp, String value) {
    expect(get(keys.get(1), timestamp).equals(value), "get of " + keys.get(1));
    Map<String, String> expected = value.isEmpty() ? Map.of() : all(keys, value);
    expect(batchGet(keys, timestamp, HANG_MS).equals(expected), "batch get of " + keys);
  }

  private static void expectFailure(String text, Runnable call) {
    try {
      call.run();
    } catch (RuntimeException error) {
      if (mentions(error, text)) {
        return;
      }
      throw error;
    }
    throw new AssertionError("no error with \"" + text + "\"");
  }

  static boolean mentions(Throwable error, String text) {
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      Object details = cause instanceof KeyException ? ((KeyException) cause).getKeyErr() : "";
      if ((cause + " " + details).contains(text)) {
        return true;
      }
    }
    return false;
  }

  static void expect(boolean holds, String what) {
    if (!holds) {
      throw new AssertionError(what);
    }
  }

  static long now() {
    return session.getTimestamp().getVersion();
  }

  static BackOffer budget(int milliseconds) {
    return ConcreteBackOffer.newCustomBackOff(milliseconds);
  }

  private static String key(int number) {
    return String.format("key-%04d", number);
  }

  /** One key in each region. */
  private static List<String> spread(int offset) {
    return IntStream.range(0, REGIONS)
        .mapToObj(region -> key(region * KEYS_PER_REGION + offset))
        .collect(Collectors.toList());
  }

  private static Map<String, String> all(List<String> keys, String value) {
    return keys.stream().collect(Collectors.toMap(key -> key, key -> value));
  }

  private static Map<String, String> toMap(List<KvPair> pairs) {
    return pairs.stream()
        .collect(
            Collectors.toMap(
                pair -> pair.getKey().toStringUtf8(), pair -> pair.getValue().toStringUtf8()));
  }

  private static byte[] bytes(String text) {
    return text.getBytes(StandardCharsets.UTF_8);
  }

  static ByteString string(String text) {
    return ByteString.copyFromUtf8(text);
  }
}
