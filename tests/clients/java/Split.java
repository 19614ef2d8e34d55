// Asks for a split at a long raw key, and then uses the session again. `tests/tests/processes/clients/java.rs` runs it.
// Argument: the schedulers.

import java.util.List;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.shade.com.google.protobuf.ByteString;

public class Split {
  public static void main(String[] arguments) throws Exception {
    try (var session = TiSession.create(TiConfiguration.createRawDefault(arguments[0]))) {
      var key = ByteString.copyFromUtf8("session/12345");
      try {
        session.splitRegionAndScatter(List.of(key.toByteArray()));
        System.out.println("split");
      } catch (RuntimeException refusal) {
        System.out.println(refusal);
      }

      var raw = session.createRawClient();
      raw.put(key, ByteString.copyFromUtf8("still works"));
      System.out.println(raw.get(key).get().toStringUtf8());
    }
  }
}
