import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.raw.RawKVClient;
import org.tikv.shade.com.google.protobuf.ByteString;

public class Example {
  public static void main(String[] args) throws Exception {
    String nodes = args.length > 0 ? args[0] : "127.0.0.1:2379";
    try (TiSession session = TiSession.create(TiConfiguration.createRawDefault(nodes));
        RawKVClient client = session.createRawClient()) {
      ByteString key = ByteString.copyFromUtf8("greeting");
      client.put(key, ByteString.copyFromUtf8("hello"));
      System.out.println(client.get(key).get().toStringUtf8());
    }
  }
}
