import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Collectors;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

/**
 * One of two applications that share a cluster. It writes one more key for each input line {@code
 * write}, and then checks its isolation.
 */
class Sharing extends Transactions {
  private static final String DENIED = "permission denied";

  /** The client retries a refused transactional call until its backoff budget is spent. */
  private static final int BUDGET_MS = 300;

  private static final int SCAN_LIMIT = 1000;
  private static final int PAUSE_MS = 20;

  static void run(String nodes, String user, String neighbor) throws Exception {
    RawKVClient raw = TiSession.create(TiConfiguration.createRawDefault(nodes)).createRawClient();
    List<String> written = new ArrayList<>();
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
    while ("write".equals(input.readLine())) {
      use(raw, user + "/" + written.size(), true);
      written.add(user + "/" + written.size());
      System.out.println("done");
    }
    use(raw, neighbor + "/0", false);

    ByteString first = string("\0");
    settle(true, () -> expectKeys(raw.scan(first, SCAN_LIMIT), written));
    settle(true, () -> expectKeys(reader.scan(first, now()), written));
    // The client has no other call that concerns GC.
    settle(
        false,
        () -> session.getPDClient().updateServiceGCSafePoint(user, 3600, now(), budget(BUDGET_MS)));
    System.out.println("done");
  }

  /** Writes and reads a key, raw and in a transaction. All four calls are allowed, or none. */
  private static void use(RawKVClient raw, String key, boolean allowed) throws Exception {
    Map<String, String> pairs = Map.of(key, "txn");
    settle(allowed, () -> raw.put(string(key), string("raw")));
    settle(allowed, () -> new Commit(now(), TRANSFER_TTL_MS, BUDGET_MS, pairs).run());
    settle(allowed, () -> expect(raw.get(string(key)).equals(Optional.of(string("raw"))), key));
    settle(allowed, () -> expect(batchGet(List.of(key), now(), BUDGET_MS).equals(pairs), key));
  }

  /** Repeats a call until it succeeds or is refused, because a restart may outlast its budget. */
  private static void settle(boolean allowed, Runnable call) throws Exception {
    for (long until = System.nanoTime() + HANG_MS * 1_000_000L; ; Thread.sleep(PAUSE_MS)) {
      try {
        call.run();
        expect(allowed, "a call was not refused");
        return;
      } catch (RuntimeException error) {
        boolean refused = mentions(error, DENIED);
        if (refused && !allowed) {
          return;
        }
        if (refused || System.nanoTime() > until) {
          throw error;
        }
      }
    }
  }

  private static void expectKeys(List<KvPair> pairs, List<String> expected) {
    List<String> keys =
        pairs.stream().map(pair -> pair.getKey().toStringUtf8()).collect(Collectors.toList());
    expect(keys.equals(expected), "a scan found " + keys);
  }
}
