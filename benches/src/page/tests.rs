//! Unit tests of `page`.

use super::*;
use crate::compare::machine::Machine;
use crate::compare::plan;
use crate::compare::results::{Scenario, Sweep};

/// Returns a sample of puts that each cost the servers this much CPU time, and keep one core busy.
fn puts(servers_cpu_us_per_operation: f64) -> Sample {
    let per_second = 1e6 / servers_cpu_us_per_operation;
    Sample { workload: "put".into(), per_second, servers_cpu_us_per_operation, ..Sample::default() }
}

/// Made-up results in which etcd takes five times as much processor time as Skerry.
fn invented() -> Results {
    let mut results =
        Results::begin(Machine { day: "2000-01-01".into(), cores: 1, ..Machine::default() });
    for (system, us) in [("skerry", 200.0), ("etcd", 1_000.0)] {
        results.add(plan::LARGE, system, puts(us), true);
    }
    results
}

#[test]
fn the_benchmark_page_matches_the_saved_results() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("it lies in the root");
    for (path, text) in generate(root).expect("it can be made") {
        let there = std::fs::read_to_string(root.join(&path)).unwrap_or_default();
        assert!(there == text, "{path} is not what `make bench WHAT=page` makes");
    }
}

#[test]
fn generated_sections_are_replaced_and_other_text_is_kept() {
    let sections = vec![("one", "new\n".to_string())];
    let page = "before\n<!-- made: one -->\nold\n<!-- end -->\nbehind\n";
    let expected = "before\n<!-- made: one -->\nnew\n<!-- end -->\nbehind\n";
    assert_eq!(filled(page, &sections), Ok(expected.to_string()));
    assert_eq!(filled(expected, &sections), Ok(expected.to_string()), "twice is once");
    assert!(filled("no marks", &sections).is_err());
    assert!(filled("<!-- made: two -->\n<!-- end -->", &sections).is_err());
}

#[test]
fn a_busy_machine_is_named_on_the_page() {
    let mut results = invented();
    results.doubts.push("others use 50%".to_string());
    let text = run(&results);
    assert!(text.contains("not to be believed: others use 50%"), "{text}");
    assert!(text.contains("interrupted"), "{text}");
}

#[test]
fn measurements_are_shown_in_a_table() {
    let text = figures(&invented());
    assert_eq!(text.lines().count(), 4, "{text}");
    assert!(text.contains("| etcd | - | put | 1000 | 0 | 1000 | servers |"), "{text}");
    let mut results = invented();
    results.measurements[0].samples[0].sample.client_cpu_us_per_operation = 150.0;
    results.measurements[1].samples[0].sample.per_second = 500.0;
    let text = figures(&results);
    assert!(text.contains("| 5000 | **client** |") && text.contains("| 500 | waiting |"), "{text}");
}

#[test]
fn transfers_are_shown_with_the_range_of_their_ratios() {
    let load = LoadCosts {
        name: "Go, put".into(),
        regions: Some(8),
        cpu_over_etcd: vec![3.0, 1.0, 2.0],
        raft_entries: Some(4.0),
        ..LoadCosts::default()
    };
    let text = loads_table([load].iter());
    let row =
        "| Go, put | 8 | 0 | 0 | 2.00 (1.00 to 3.00) | 0 | - | 0 | 0 | 0 | 4.00 | - | 0 | 0 |\n";
    assert!(text.ends_with(row), "{text}");
}

#[test]
fn all_three_charts_are_drawn_and_linked_from_the_page() {
    let mut results = invented();
    let sample = Sample { regions: Some(1_000), ..Sample::default() };
    let points = vec![(1.0, sample.clone()), (2.0, sample)];

    for name in ["clients", "rate"] {
        let name = name.to_string();
        let system = "skerry".to_string();
        results.sweeps.push(Sweep { name, system, points: points.clone() });
    }

    results.scenarios.push(Scenario {
        scenario: "failover".into(),
        target: "skerry".into(),
        regions: 1_000,
        stores: 3,
        figures: Vec::new(),
        rates: vec![(-1.0, 100.0), (0.0, 0.0), (1.0, 100.0)],
        loads: Vec::new(),
    });

    let pictures = pictures::all(&results).expect("they can be drawn");
    let names: Vec<&str> = pictures.iter().map(|picture| picture.name).collect();
    assert_eq!(names, ["throughput", "latency", "failover"]);

    let sections = sections(Some(&results), &pictures);
    let page: String = sections.iter().map(|(name, _)| mark(name)).collect();
    let page = filled(&page, &sections).expect("it has all sections");
    for name in names {
        assert!(page.contains(&format!(", 1000 regions]({name}.svg)")), "{page}");
    }
}

fn mark(name: &str) -> String {
    format!("<!-- made: {name} -->\n<!-- end -->\n")
}
