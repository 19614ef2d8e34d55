//! Opens the simulator's timelines in Chromium.

use bytes::Bytes;
use skerry_raftstore::planted::Planted;
use skerry_sim::checker::{Action, History, OperationResult};
use skerry_sim::timeline::{Timeline, record};
use skerry_sim::trace::SECOND;
use skerry_sim::{Failure, Settings};
use skerry_tests::browser::Browser;
use skerry_tests::process::TestEnv;

use super::browser;

fn open(env: &TestEnv, timeline: &Timeline) -> Option<Browser> {
    let mut browser = browser(env)?;
    let path = env.path("timeline.html");
    std::fs::write(&path, timeline.to_html("test")).expect("the directory is writable");
    browser.open(&format!("file://{}", path.display()));
    browser.wait_until("document.querySelector('#events button')");
    Some(browser)
}

#[test]
fn a_passing_run_shows_messages_when_zoomed_in() {
    let env = TestEnv::new();
    let settings = Settings { fault_duration: 8 * SECOND, ..Settings::from_seed(1) };
    let timeline = record(None, || skerry_sim::run(settings));
    let Some(mut browser) = open(&env, &timeline) else { return };
    assert_eq!(browser.evaluate("element('verdict').textContent"), "passed");
    assert_eq!(browser.evaluate("[...lanes.keys()].filter(isMachine).length"), 5);
    assert_eq!(browser.evaluate("document.querySelectorAll('#events .message').length"), 0);

    browser.evaluate("show(events.find((event) => event.text.startsWith('MsgAppend')).at, 5000)");
    browser.wait_until("element('events').textContent.includes('MsgAppend')");

    browser.resize(400, 2.0, "dark");
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth"), 400);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn a_failure_opens_at_the_violating_operations() {
    let timeline = record(None, || {
        let mut history = History::default();
        for (began, key, action, result) in [
            (1, "lost", Action::Put(Bytes::from("value")), OperationResult::Written),
            (3, "unrelated", Action::Get, OperationResult::Found(None)),
            (5, "lost", Action::Get, OperationResult::Found(None)),
        ] {
            let id = history.begin(0, Bytes::from(key), action, began);
            history.end(id, result, began + 1);
        }
        Err(Failure { seed: 1, at: 60 * SECOND, message: history.check().unwrap_err().to_string() })
    });

    let env = TestEnv::new();
    let Some(mut browser) = open(&env, &timeline) else { return };
    assert_eq!(browser.evaluate("element('key').value"), "lost");
    assert_eq!(browser.evaluate("document.querySelectorAll('#events .violating').length"), 2);
    assert_eq!(browser.evaluate("element('events').textContent.includes('unrelated')"), false);
    assert_eq!(browser.evaluate("view.from + view.span < 1e6"), true);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn a_failure_shows_the_message_that_breaks_an_invariant() {
    let planted = Some(Planted::AcknowledgeBeforePersist);
    let timeline = record(None, || skerry_sim::run(Settings { planted, ..Settings::from_seed(1) }));

    let env = TestEnv::new();
    let Some(mut browser) = open(&env, &timeline) else { return };
    let red_label = "labels.find((label) => label.color === colors.failure).text";
    assert_eq!(browser.evaluate(red_label), "AppendResponse");
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}
