//! Tests of recording and of filters.

use super::*;
use crate::Settings;
use crate::trace::Trace;

#[test]
fn nothing_is_formatted_without_a_recorder() {
    Trace::default().log(0, "store 1", || unreachable!("the text was formatted"));
    hooks::request("c1", b"key", || unreachable!("the text was formatted"));
}

#[test]
fn a_recording_survives_a_panic_and_escapes_its_text() {
    let timeline = record(None, || {
        Trace::default().log(5, "store 1", || "</script><b>".to_string());
        panic!("out of order")
    });

    assert_eq!(timeline.failure.as_deref(), Some("out of order"));
    assert!(timeline.to_html("panic").contains(r"\u003c/script>\u003cb>"));
    assert!(!hooks::is_recording());
}

#[test]
fn filters_select_their_events() {
    let settings = Settings { fault_duration: 8 * SECOND, ..Settings::from_seed(1) };
    let timeline = record(None, || crate::run(settings));

    for (conditions, phrase) in [
        ("region=6,show=leader+message", "[region 6]"),
        ("store=1,show=leader+message", "store 1"),
        ("key=a/k,show=client", "[key a/k]"),
        ("from=2,to=2.9", "  2."),
    ] {
        let filter: Filter = conditions.parse().unwrap();
        let events = timeline.events.iter().chain(&timeline.messages);
        let selected: Vec<_> = events.filter(|event| filter.selects(event, false)).collect();
        assert!(!selected.is_empty(), "{conditions} selects nothing");
        for event in selected {
            assert!(event.to_string().contains(phrase), "{conditions} selects {event}");
        }
    }
}

#[test]
fn mistyped_filters_are_refused() {
    for text in ["1", "region=six", "regoin=6", "show=leader+votes", "from=now"] {
        assert!(text.parse::<Filter>().is_err(), "{text}");
    }
}

#[test]
fn names_match_as_whole_words() {
    assert!(mentions("at store 1.", "store 1"));
    assert!(!mentions("at store 12", "store 1"));
    assert_eq!(first_region_id("a replica of store 2 r6: region 7"), Some(6));
    assert_eq!(first_region_id("a region has a leader: region 14 (version 1)"), Some(14));
}
