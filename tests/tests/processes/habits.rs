//! Commands that users of etcd or Redis type out of habit either work or suggest the right one.

use skerry_tests::process::{Ground, Launch, ctl};

#[test]
fn habits_from_elsewhere_work_or_are_pointed_the_way() {
    let ground = Ground::new();
    let process = ground.playground().start();
    let address = process.addresses().scheduler;
    for put in ["ha 1 --ttl 1h30m", "hb 2", "i 3"] {
        ctl(address, &format!("raw put {put}")).assert_clean();
    }
    assert_eq!(ctl(address, "raw get --prefix h").stdout, "ha\t1\nhb\t2");
    assert_eq!(ctl(address, "raw scan hb i").stdout, "hb\t2");
    assert!(ctl(address, "raw scan h*").stderr.contains("--prefix"));
    let left: u64 = ctl(address, "raw ttl ha").stdout.parse().expect("a number");
    assert!((5_000..=5_400).contains(&left), "{left}");
    assert!(ctl(address, "raw ttl hb").stderr.contains("never expires"));
    assert!(ctl(address, "raw put k v --ttl soon").stderr.contains("such as 10m"));
    assert!(ctl(address, "raw expire hb 5").stderr.contains("put --ttl"));
    assert!(ctl(address, "member list").stderr.contains("store list"));
    let as_etcdctl = Launch::of("ctl").with("--endpoints", address.to_string()).argument("tso");
    as_etcdctl.run_to_end().assert_clean();
    process.stop().assert_clean();
}
