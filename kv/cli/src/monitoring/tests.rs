//! Unit tests of `monitoring`.

use super::*;

#[test]
fn each_alert_has_a_page_and_says_how_to_find_it() {
    let rules = ALERTS.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n'));
    let (names, rules): (Vec<&str>, Vec<&str>) = rules.unzip();
    assert_eq!(names, runbook_sections().map(|(name, _)| name).collect::<Vec<_>>());
    for (name, rule) in names.into_iter().zip(rules) {
        assert!(rule.contains(&format!("skerry monitoring explain {name}\n")), "{rule}");
        assert!(runbook_section(name).is_ok_and(|page| page.contains("**What to do.**")), "{name}");
    }
    assert!(runbook_section("Skerry").is_err_and(|error| error.0.contains("SkerryStoreDown")));
}
