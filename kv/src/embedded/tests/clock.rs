//! A database that is opened with a wrong clock.

use skerry_base::time::ManualClock;

use super::*;

const NOW_MS: u64 = 1_700_000_000_000;
const DAY_MS: u64 = 86_400_000;

fn open_and_close(settings: &Settings, wall_ms: u64) -> Result<()> {
    let mut plan = ClusterSpec::from_settings(settings, Logger::root(Discard, o!()))?;
    plan.clock = Arc::new(ManualClock::at(wall_ms));
    Db::start(plan)?.close()
}

#[test]
fn a_clock_behind_the_saved_time_is_refused_until_it_is_set_or_trusted() {
    let directory = temp_directory();
    let settings = Settings::at(directory.path().join("db"));
    open_and_close(&settings, NOW_MS).expect("a new database");

    for behind_ms in [60_000, DAY_MS] {
        let refused = open_and_close(&settings, NOW_MS - behind_ms);
        assert!(
            matches!(&refused, Err(Error::Open(details)) if details.message().contains("trustClock")),
            "{refused:?}"
        );
    }
    open_and_close(&settings, NOW_MS + DAY_MS).expect("a later time");

    let trusting = Settings { trust_clock: true, ..settings.clone() };
    open_and_close(&trusting, NOW_MS).expect("the clock is trusted");
    open_and_close(&settings, NOW_MS).expect("its time was saved");
}
