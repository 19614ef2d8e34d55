import static org.tikv.shade.com.google.protobuf.ByteString.copyFromUtf8;

import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;

/** Scans the transactional keys from "a" to "z", and prints those with the value "marked". */
public class Scan {
  public static void main(String[] arguments) throws Exception {
    try (var session = TiSession.create(TiConfiguration.createDefault(arguments[0]))) {
      long now = session.getTimestamp().getVersion();
      for (var pair : session.createKVClient().scan(copyFromUtf8("a"), copyFromUtf8("z"), now)) {
        if (pair.getValue().equals(copyFromUtf8("marked"))) {
          System.out.println(pair.getKey().toStringUtf8());
        }
      }
    }
  }
}
