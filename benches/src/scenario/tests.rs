//! Unit tests of `scenario`.

use super::*;

#[test]
fn several_trials_report_their_median_and_maximum() {
    let mut report = Report::default();
    report.add_trials("time", vec![3.0, 1.0, 2.0], "s");
    report.add_trials("nothing", vec![], "s");
    let figures = report.figures.iter().map(|figure| (figure.what.as_str(), figure.value));
    assert_eq!(figures.collect::<Vec<_>>(), [("time, median of 3", 2.0), ("time, most", 3.0)]);
}

#[test]
fn figures_are_rounded_to_significant_digits() {
    let values = [1_234.56, 12.34, 1.234, 0.012_34].map(rounded);
    assert_eq!(values, ["1235", "12.3", "1.23", "0.012"]);
}

#[test]
fn data_that_could_fill_the_disk_is_refused() {
    assert!(growth::check_disk_space(30 << 10, 65 << 10).is_ok());
    assert!(growth::check_disk_space(30 << 10, 64 << 10).is_err());
}
