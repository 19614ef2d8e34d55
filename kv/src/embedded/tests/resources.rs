//! What an embedded database shares with its application: memory and the logger.

use parking_lot::Mutex;
use skerry_base::config::ByteSize;

use super::*;

struct RecordingLogger(Mutex<Vec<String>>);

impl log::Log for RecordingLogger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target().starts_with("skerry")
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0.lock().push(record.args().to_string());
    }

    fn flush(&self) {}
}

#[test]
fn the_logger_of_the_application_sees_the_cache_size_of_the_budget() {
    static LOGGER: RecordingLogger = RecordingLogger(Mutex::new(Vec::new()));
    log::set_logger(&LOGGER).unwrap();
    log::set_max_level(log::LevelFilter::Info);

    let directory = temp_directory();
    let settings = Settings::at(directory.path().join("db")).with_memory_budget(1 << 30);
    Db::with(&settings).unwrap().close().unwrap();

    let lines = LOGGER.0.lock().clone();
    assert!(lines.iter().any(|line| line.contains(" block_cache=264MiB")), "{lines:#?}");
}

#[test]
fn servers_share_the_memory_budget() {
    let directory = temp_directory();
    let settings =
        Settings::at(directory.path().join("db")).with_servers(3).with_memory_budget(3 << 30);
    let spec = ClusterSpec::from_settings(&settings, Logger::root(Discard, o!())).unwrap();
    for store in &spec.stores {
        assert_eq!(store.rocksdb.block_cache_size, ByteSize::mib(264));
    }
}
