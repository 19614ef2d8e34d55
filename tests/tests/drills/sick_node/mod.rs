//! One of three nodes half works, in each way of a [table](faults::ROWS). The drill checks two promises:
//!
//! * **A.** Within a minute, clients are served as well as if the node had been killed, and the other nodes work no
//!   harder than they would then.
//! * **B.** While `health` says healthy, killing any one node costs only an election.
//!
//! Each row gets a new cluster ([`setup`]), which six kinds of client use all the time ([`observers`]). A [`trial`]
//! inflicts the fault, lifts it, and kills another node as soon as `health` says healthy. No read may be stale, and no
//! acknowledged write lost. All rows run even if one fails, and the [`report`] shows them beside the kill.
//!
//! `docs/internals/fault_tests.md` has the variables that select rows and change the limit.

mod certificates;
mod clients;
mod faults;
mod observers;
mod report;
mod setup;
mod threads;
mod trial;

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skerry_tests::process::{install_lock, target_directory};
use skerry_tests::{go, number_from_environment, report_skipped, text_from_environment};

use self::faults::{ROWS, Row};
use self::report::{IdleWork, Outcome};
use crate::is_full_size;

const CONTROL: &str = "kill";
const SMOKE_ROWS: &str = "kill,power-loss,hung-reads";

struct Settings {
    /// No request that begins this long after the fault may fail.
    limit: Duration,
    /// No fault is lifted sooner, even if clients are served.
    hold: Duration,
    go_gateway: PathBuf,
}

impl Settings {
    /// Returns `None`, and reports the test as skipped, if this machine lacks something that the drill needs.
    fn new() -> Option<Settings> {
        if let Err(error) = File::options().read(true).write(true).open("/dev/net/tun") {
            report_skipped("dropped packets", &format!("/dev/net/tun: {error}"));
            return None;
        }

        let _alone = install_lock("go-gateway");
        let go_gateway = target_directory().join("go-gateway");
        match go::build(Path::new("./gateway"), &go_gateway) {
            Err(reason) if reason == go::NOT_INSTALLED => {
                report_skipped("the Go client", &reason);
                return None;
            }
            built => built.expect("the Go program builds"),
        }

        let seconds =
            |name, default| Duration::from_secs(number_from_environment(name).unwrap_or(default));
        Some(Settings {
            limit: seconds("DRILL_LIMIT_SECONDS", 60),
            hold: seconds("DRILL_HOLD_SECONDS", 0),
            go_gateway,
        })
    }
}

fn selected_rows() -> Vec<Row> {
    let names = match text_from_environment("DRILL_FAULTS") {
        Some(names) => names,
        None if is_full_size() => return ROWS.to_vec(),
        None => SMOKE_ROWS.to_string(),
    };

    let find = |name| {
        let row = ROWS.iter().find(|row| row.0 == name);
        *row.unwrap_or_else(|| panic!("no fault is named {name:?}; see sick_node/faults.rs"))
    };
    names.split(',').map(find).collect()
}

mod slow {
    use super::*;

    #[test]
    fn a_sick_node_is_no_worse_than_a_dead_one() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let Some(settings) = Settings::new() else { return };
        let mut outcomes: Vec<Outcome> = Vec::new();

        for row @ (name, _, fault) in selected_rows() {
            let Some(cluster) = setup::build(fault.configuration()) else { return };
            // Without the control, a row is compared with nodes that do nothing.
            let control = outcomes.iter().find(|outcome| outcome.name == CONTROL);
            let control = control.map_or(IdleWork::default(), |outcome| outcome.idle_work);

            let mut outcome = Outcome { name, ..Outcome::default() };
            let run =
                AssertUnwindSafe(|| trial::run(&cluster, row, &settings, control, &mut outcome));
            if let Err(panic) = catch_unwind(run) {
                let message = panic.downcast_ref::<String>().map_or("see above", String::as_str);
                outcome.violations.push(format!("the row was cut short: {message:.300}"));
            }
            for node in cluster.stores() {
                trial::save_log(outcome.name, node.name(), &node.log());
            }

            println!("drill: {}: {} violations", outcome.name, outcome.violations.len());
            outcomes.push(outcome);
        }

        println!("\n{}", report::table(&outcomes, settings.limit));
        let failed = outcomes.iter().filter(|outcome| !outcome.violations.is_empty());
        let failed: Vec<_> = failed.map(|outcome| outcome.name).collect();
        assert!(
            failed.is_empty(),
            "{failed:?} have failed; the logs are in {:?}",
            trial::log_directory("")
        );
    }
}
