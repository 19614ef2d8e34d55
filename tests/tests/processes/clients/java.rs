//! TiKV's Java client.

use std::path::Path;

use skerry_tests::java::{self, Java};
use skerry_tests::process::TestEnv;
use skerry_tests::report_skipped;

pub(super) fn installed() -> Option<Java> {
    java::install_client().map_err(|reason| report_skipped("the Java client", &reason)).ok()
}

/// Runs `Session.java`, and returns the client's log.
pub(super) fn session(java: &Java, arguments: &[&str]) -> String {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/java/Session.java");
    let output = java.command(&source).args(arguments).output().expect("it is installed");
    let [out, log] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert_eq!(out, "swapped 2\nexpires true\nscanned 1\ndeleted true\nnewest 2\n", "{log}");
    log
}

mod slow {
    use super::*;

    #[test]
    fn a_refused_raw_split_throws_an_exception_that_names_the_setting() {
        let Some(java) = installed() else { return };
        let env = TestEnv::new();
        let process = env.playground().start();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/java/Split.java");

        let scheduler = process.addresses().scheduler.to_string();
        let output = java.command(&source).arg(scheduler).output().unwrap();

        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains("raftstore.raw-boundaries"), "{output:?}");
        assert!(printed.ends_with("still works\n"), "{output:?}");
    }

    #[test]
    fn a_java_session_opens_without_a_retry() {
        let Some(java) = installed() else { return };
        for version in ["1", "2"] {
            let env = TestEnv::new();
            let process = env.playground().flag("--api-version", version).start();
            let log = session(&java, &[&process.addresses().scheduler.to_string(), version]);
            assert!(log.contains("warm up duration"), "{log}");
            assert!(!log.contains("Retry for") && !log.contains("warm up fails"), "{log}");
        }
    }
}
