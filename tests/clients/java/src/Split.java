import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;

/** Splits and scatters regions as applications do before a bulk load. The argument is the nodes. */
public class Split {
  public static void main(String[] args) throws Exception {
    List<byte[]> keys = new ArrayList<>();
    for (int i = 0; i < 40; i++) {
      keys.add(String.format("key%02d", i).getBytes(StandardCharsets.UTF_8));
    }
    TiConfiguration conf = TiConfiguration.createRawDefault(args[0]);
    conf.setTimeout(20_000);
    try (TiSession session = TiSession.create(conf)) {
      session.splitRegionAndScatter(keys);
    }
  }
}
