// A raw and a transactional session of the Java client. `tests/tests/processes/clients/java.rs` runs it.
// Arguments: the schedulers, the API version, and any addresses that this client cannot reach.

import java.net.URI;
import java.util.List;
import java.util.Optional;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.common.util.ConcreteBackOffer;
import org.tikv.shade.com.google.protobuf.ByteString;
import org.tikv.txn.TwoPhaseCommitter;

public class Session {
  public static void main(String[] arguments) throws Exception {
    ByteString empty = ByteString.EMPTY, one = ByteString.copyFromUtf8("1"), two = ByteString.copyFromUtf8("2");
    try (var session = open(TiConfiguration.createRawDefault(arguments[0]), arguments)) {
      var raw = session.createRawClient();
      raw.put(empty, one);
      raw.compareAndSet(empty, Optional.of(one), two, 10_000);
      System.out.println("swapped " + raw.get(empty).get().toStringUtf8());
      System.out.println("expires " + (raw.getKeyTTL(empty).get() > 0));
      System.out.println("scanned " + raw.scan(empty, one, 10).size());
      raw.delete(empty);
      System.out.println("deleted " + raw.get(empty).isEmpty());
    }
    try (var session = open(TiConfiguration.createDefault(arguments[0]), arguments);
        var committer = new TwoPhaseCommitter(session, session.getTimestamp().getVersion(), 60_000)) {
      var backOff = ConcreteBackOffer.newCustomBackOff(60_000);
      committer.prewritePrimaryKey(backOff, one.toByteArray(), two.toByteArray());
      committer.commitPrimaryKey(backOff, one.toByteArray(), session.getTimestamp().getVersion());
      System.out.println("newest " + session.createKVClient().get(one, Long.MAX_VALUE).toStringUtf8());
    }
  }

  static TiSession open(TiConfiguration settings, String[] arguments) {
    var unreachable = List.of(arguments).subList(2, arguments.length);
    settings.setHostMapping(uri -> unreachable.contains(uri.getAuthority()) ? URI.create("http://127.0.0.1:1") : uri);
    settings.setApiVersion(TiConfiguration.ApiVersion.valueOf("V" + arguments[1]));
    settings.setEnableAtomicForCAS(true);
    return TiSession.create(settings);
  }
}
