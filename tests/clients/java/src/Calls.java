import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeSet;
import java.util.stream.Collectors;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.common.exception.RawCASConflictException;
import org.tikv.common.util.Pair;
import org.tikv.common.util.ScanOption;
import org.tikv.kvproto.Kvrpcpb.KvPair;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

/**
 * Every raw call of the client but {@code ingest}, each with its answer checked. Prints a line for
 * each group of calls; ends with an exception at the first wrong answer.
 *
 * <p>Arguments: the nodes, the number of regions in which the client's keys lie, and {@code v2} for
 * that version of the API.
 */
public class Calls {
  /** As the server has them by default: store.max-key-size and raft.max-entry-size. */
  private static final int KEY_BYTES_MAX = 8 << 10;

  private static final int ENTRY_BYTES_MAX = 8 << 20;
  private static final int KEYS = 10_000;

  /** Version 2 of the API puts a mode and a keyspace in front of each key, which count. */
  private static final int PREFIX_BYTES = 4;

  private final TiSession session;
  private final RawKVClient client;

  private Calls(TiSession session, RawKVClient client) {
    this.session = session;
    this.client = client;
  }

  public static void main(String[] args) throws Exception {
    TiConfiguration conf = TiConfiguration.createRawDefault(args[0]);
    // Answers are checked here, not how fast they come.
    conf.setTimeout(20_000);
    conf.setRawKVReadTimeoutInMS(120_000);
    conf.setRawKVWriteTimeoutInMS(120_000);
    conf.setRawKVBatchReadTimeoutInMS(120_000);
    conf.setRawKVBatchWriteTimeoutInMS(120_000);
    conf.setRawKVScanTimeoutInMS(120_000);
    conf.setEnableAtomicForCAS(true);
    if (args.length > 2) {
      conf.setApiVersion(TiConfiguration.ApiVersion.valueOf(args[2].toUpperCase()));
    }
    try (TiSession session = TiSession.create(conf);
        RawKVClient client = session.createRawClient()) {
      Calls calls = new Calls(session, client);
      calls.singleKeys();
      calls.limits(KEY_BYTES_MAX - (args.length > 2 ? PREFIX_BYTES : 0));
      calls.compareAndSwap();
      calls.timeToLive();
      calls.manyKeysInManyRegions(Integer.parseInt(args[1]));
    }
    System.out.println("all calls are right");
    // Under TLS, threads of the closed client would keep the JVM alive.
    System.exit(0);
  }

  private void singleKeys() {
    // What the example wrote.
    client.delete(text("greeting"));
    same(client.get(text("absent")), Optional.empty());
    client.put(text("a"), text("1"));
    same(client.get(text("a")), Optional.of(text("1")));
    client.put(text("a"), text("2"));
    same(client.get(text("a")), Optional.of(text("2")));
    client.put(text("empty"), ByteString.EMPTY);
    same(client.get(text("empty")), Optional.of(ByteString.EMPTY));
    client.delete(text("a"));
    client.delete(text("empty"));
    client.delete(text("absent"));
    same(client.get(text("a")), Optional.empty());
    same(client.get(text("empty")), Optional.empty());
    same(client.get(ByteString.EMPTY), Optional.empty());
    System.out.println("single keys");
  }

  private void limits(int keyBytes) {
    ByteString key = ByteString.copyFrom(new byte[keyBytes]);
    byte[] bytes = new byte[ENTRY_BYTES_MAX - KEY_BYTES_MAX - 1024];
    for (int i = 0; i < bytes.length; i++) {
      bytes[i] = (byte) (i * 31 >> 8);
    }
    ByteString value = ByteString.copyFrom(bytes);
    client.put(key, value);
    same(client.get(key).get().equals(value), true);
    Exception refused = null;
    try {
      client.put(key, value.concat(ByteString.copyFrom(new byte[2048])));
    } catch (Exception e) {
      refused = e;
    }
    same(refused != null && refused.toString().contains("raft_entry_too_large"), true);
    same(client.get(key).get().size(), bytes.length);
    client.delete(key);
    System.out.println("keys and values at their limits");
  }

  private void compareAndSwap() throws Exception {
    ByteString key = text("swapped");
    same(client.putIfAbsent(key, text("1")), Optional.empty());
    same(client.putIfAbsent(key, text("2")), Optional.of(text("1")));
    client.compareAndSet(key, Optional.of(text("1")), text("2"));
    try {
      client.compareAndSet(key, Optional.of(text("1")), text("3"));
      throw new AssertionError("swapped over another value");
    } catch (RawCASConflictException e) {
      same(e.getPrevValue(), Optional.of(text("2")));
    }
    same(client.get(key), Optional.of(text("2")));
    client.delete(key);
    same(client.putIfAbsent(key, text("4"), 1000), Optional.empty());
    client.compareAndSet(key, Optional.of(text("4")), text("5"), 1000);
    lasts(key, 1000);
    client.delete(key);
    System.out.println("compare-and-swap");
  }

  private void timeToLive() throws Exception {
    client.put(text("forever"), text("v"));
    same(client.getKeyTTL(text("forever")), Optional.of(0L));
    same(client.getKeyTTL(text("absent")), Optional.empty());
    client.put(text("long"), text("v"), 1000);
    lasts(text("long"), 1000);
    Map<ByteString, ByteString> batch = new HashMap<>();
    batch.put(text("brief 1"), text("v"));
    batch.put(text("brief 2"), text("v"));
    client.batchPut(batch, 1);
    client.put(text("brief 3"), text("v"), 1);
    while (!client.scanPrefix(text("brief ")).isEmpty()) {
      Thread.sleep(20);
    }
    same(client.get(text("brief 3")), Optional.empty());
    same(client.get(text("long")), Optional.of(text("v")));
    client.batchDelete(sortable(text("forever"), text("long")));
    System.out.println("time to live");
  }

  private void lasts(ByteString key, long seconds) {
    long left = client.getKeyTTL(key).get();
    same(left > 0 && left <= seconds, true);
  }

  private void manyKeysInManyRegions(int regions) throws Exception {
    TreeSet<ByteString> chosen = new TreeSet<>(ByteString.unsignedLexicographicalComparator());
    // The first key of each region, and the others spread evenly. That of the second region and of those
    // behind it is their boundary, which may be as long as a key can be.
    ByteString boundary = ByteString.copyFrom(new byte[1]);
    do {
      chosen.add(boundary);
      boundary = session.getRegionManager().getRegionByKey(boundary).getEndKey();
    } while (!boundary.isEmpty());
    if (chosen.size() < regions) {
      throw new AssertionError(chosen.size() + " regions, of " + regions + " at the start");
    }
    for (int i = 0; chosen.size() < KEYS; i++) {
      int first = (int) ((long) i * 65_536 / KEYS);
      byte[] bytes = {(byte) (first >> 8), (byte) first, (byte) (i >> 8), (byte) i};
      chosen.add(ByteString.copyFrom(bytes));
    }
    List<ByteString> keys = new ArrayList<>(chosen);
    Map<ByteString, ByteString> pairs = new HashMap<>();
    keys.forEach(key -> pairs.put(key, text("value " + pairs.size())));
    client.batchPut(pairs);
    // Wait for input, so that the test can split a region before the reads.
    System.out.println("written");
    System.in.read();
    same(pairs(client.batchGet(new ArrayList<>(keys))), pairs);
    same(client.batchGet(sortable(text("absent"))).size(), 0);

    ByteString from = keys.get(17);
    ByteString to = keys.get(KEYS - 17);
    List<ByteString> between = keys.subList(17, KEYS - 17);
    same(keys(client.scan(keys.get(0), KEYS)), keys);
    same(pairs(client.scan(keys.get(0), KEYS)), pairs);
    same(keys(client.scan(from, to)), between);
    same(keys(client.scan(from, to, true)), between);
    same(keys(client.scan(from, to, KEYS)), between);
    same(keys(client.scan(from, to, 5000)), between.subList(0, 5000));
    List<KvPair> bare = client.scan(from, to, 5000, true);
    same(keys(bare), between.subList(0, 5000));
    same(bare.stream().allMatch(pair -> pair.getValue().isEmpty()), true);
    same(keys(client.scan(from, 5000, true)), between.subList(0, 5000));
    same(keys(all(client.scan0(from, to))), between);
    same(keys(all(client.scan0(from, to, true))), between);
    same(keys(all(client.scan0(from, to, 5000))), between.subList(0, 5000));
    same(keys(all(client.scan0(from, to, 5000, true))), between.subList(0, 5000));
    same(keys(all(client.scan0(from, 5000))), between.subList(0, 5000));
    same(keys(all(client.scan0(from, 5000, true))), between.subList(0, 5000));

    ByteString prefix = ByteString.copyFrom(new byte[] {0x20});
    List<ByteString> alike =
        keys.stream().filter(key -> key.startsWith(prefix)).collect(Collectors.toList());
    same(alike.size() > 10, true);
    same(keys(client.scanPrefix(prefix)), alike);
    same(keys(client.scanPrefix(prefix, true)), alike);
    same(keys(client.scanPrefix(prefix, 10, false)), alike.subList(0, 10));
    same(keys(all(client.scanPrefix0(prefix))), alike);
    same(keys(all(client.scanPrefix0(prefix, true))), alike);
    same(keys(all(client.scanPrefix0(prefix, 10, false))), alike.subList(0, 10));

    List<Pair<ByteString, ByteString>> ranges = List.of(Pair.create(from, to), Pair.create(to, to));
    same(client.batchScanKeys(ranges, 3000), List.of(between.subList(0, 3000), List.of()));
    ScanOption option =
        ScanOption.newBuilder().setStartKey(from).setEndKey(to).setLimit(3000).build();
    same(keys(client.batchScan(List.of(option, option)).get(1)), between.subList(0, 3000));

    client.batchDelete(new ArrayList<>(keys.subList(0, 17)));
    same(client.scan(keys.get(0), from).size(), 0);
    client.deletePrefix(prefix);
    same(client.scanPrefix(prefix).size(), 0);
    client.deleteRange(from, to);
    same(keys(client.scan(keys.get(0), KEYS)), keys.subList(KEYS - 17, KEYS));
    client.batchDelete(new ArrayList<>(keys.subList(KEYS - 17, KEYS)));
    System.out.println(KEYS + " keys in " + regions + " regions");
  }

  private static List<KvPair> all(Iterator<KvPair> found) {
    List<KvPair> pairs = new ArrayList<>();
    found.forEachRemaining(pairs::add);
    return pairs;
  }

  private static List<ByteString> keys(List<KvPair> found) {
    return found.stream().map(KvPair::getKey).collect(Collectors.toList());
  }

  private static Map<ByteString, ByteString> pairs(List<KvPair> found) {
    return found.stream().collect(Collectors.toMap(KvPair::getKey, KvPair::getValue));
  }

  /** The client sorts the lists that it is given. */
  private static List<ByteString> sortable(ByteString... keys) {
    return new ArrayList<>(List.of(keys));
  }

  private static ByteString text(String text) {
    return ByteString.copyFromUtf8(text);
  }

  private static void same(List<?> found, List<?> wanted) {
    for (int i = 0; i < Math.min(found.size(), wanted.size()); i++) {
      if (!found.get(i).equals(wanted.get(i))) {
        throw new AssertionError(
            "at " + i + ": " + brief(found.get(i)) + " and not " + brief(wanted.get(i)));
      }
    }
    same(found.size(), wanted.size());
  }

  private static void same(Object found, Object wanted) {
    if (!found.equals(wanted)) {
      throw new AssertionError(brief(found) + " and not " + brief(wanted));
    }
  }

  private static String brief(Object value) {
    String text = String.valueOf(value);
    return text.length() <= 500 ? text : text.substring(0, 500) + "...";
  }
}
