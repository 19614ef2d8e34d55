//! Runs `docs/start/tour.md` block by block, and checks that the web UI shows what the text describes. Commands run
//! in bash, the two Skerry shells in pseudo-terminals, and the clicks in Chromium.
//!
//! The test differs from a reader in its ports and its [`QUICK`] timeouts. With `PICTURES=1` it takes
//! the tour's pictures, and the whole page at three widths in light and dark, below the target directory.

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use skerry_tests::process::{TestEnv, binary, free_port, free_ports, target_directory};
use skerry_tests::terminal::Terminal;
use skerry_tests::text_from_environment;
use skerry_tests::wait::{sleep_for, until};

use super::{Page, browser, each};
use crate::shell::{enter, open_shell};

const QUICK: &str = "[scheduler]\nstore-disconnect-timeout = '10s'\n\
    [server]\nstore-heartbeat-interval = '2s'\nslow-request-threshold = '1ms'\n\
    [storage]\ndisk-reserve-size = \"0B\"\ndisk-free-min = \"512MiB\"\n[raftstore]\nreport-interval = '2s'\n";

/// The store that the tour cuts off.
const ISOLATED_STORE: u64 = 3;

/// One shell, in which the tour's background jobs live. Dropping it kills them.
struct Reader<'a> {
    env: &'a TestEnv,
    shell: Child,
    scheduler: SocketAddr,
    /// The blocks of commands that are still to be typed.
    blocks: VecDeque<String>,
}

impl<'a> Reader<'a> {
    fn new(env: &'a TestEnv) -> Reader<'a> {
        let scheduler = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let config = format!("--config '{}'", env.write_file("quick.toml", QUICK).display());
        let store = free_ports(4);
        let status = free_ports(4);

        let program = binary();
        let stand_in = format!(
            "#!/bin/sh\ncase $1 in\n\
             playground) set -- \"$@\" {config} --scheduler-addr {scheduler} \
               --store-addr 127.0.0.1:{store} --status-addr 127.0.0.1:{status} ;;\n\
             esac\nexec '{}' \"$@\"\n",
            program.display()
        );
        std::fs::create_dir_all(env.path("target/debug")).expect("a directory can be made");
        let stand_in = env.write_file("target/debug/skerry", &stand_in);
        std::fs::set_permissions(stand_in, PermissionsExt::from_mode(0o755))
            .expect("the path is writable");

        let shell = Command::new("bash")
            .current_dir(env.path(""))
            .env("SKERRY_SCHEDULER_ADDR", scheduler.to_string())
            .env("TMPDIR", env.path(""))
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .expect("bash is installed");

        let text = std::fs::read_to_string(docs().join("start/tour.md")).expect("the tour exists");
        let text = text
            .replace("127.0.0.1:2379", &scheduler.to_string())
            .replace("max-store-down-time 30s", "max-store-down-time 10s");
        let blocks = text
            .split("\n\n")
            .filter(|block| block.starts_with("    ") || block.starts_with("```text"));
        Reader { env, shell, scheduler, blocks: blocks.map(String::from).collect() }
    }

    /// Types the next block into the Skerry shell that it names, and checks the output that it shows.
    fn types_in_shell(&mut self, [first, second]: &mut [Terminal; 2]) {
        let block = self.blocks.pop_front().expect("the tour has another block");
        let mut lines = block.lines().filter(|line| !line.starts_with("```")).peekable();
        let shell = match lines.next() {
            Some("# First shell") => first,
            Some("# Second shell") => second,
            _ => panic!("the next block names no shell:\n{block}"),
        };

        while let Some(line) = lines.next() {
            let (_, command) = line.split_once("> ").expect("a command follows a prompt");
            if command == "exit" {
                return shell.press(b"exit\r");
            }

            let shown = lines.next_if(|line| !line.contains("> ")).unwrap_or_default();
            let expected = match shown.strip_suffix("...") {
                Some(beginning) => beginning.to_string(),
                None => format!("\n{shown}\r\n"),
            };
            let start = shell.output().len();
            enter(shell, command, if shown.is_empty() { "" } else { &expected });
            let output = shell.output().split_off(start);
            assert_eq!(output.contains("error:"), shown.contains("error:"), "{output}");
        }
    }

    /// Types the next block, which must contain `words`, and returns its output. Every line must succeed.
    #[track_caller]
    fn types(&mut self, words: &str) -> String {
        let block = self.blocks.pop_front().expect("the tour has another block");
        assert!(block.contains(words), "the next block is not about {words}:\n{block}");

        let [output, status] = ["output", "status"].map(|name| self.env.path(name));
        let input = self.shell.stdin.as_mut().expect("it is piped");
        let mut printed = String::new();

        for line in block.lines() {
            let _ = std::fs::remove_file(&status);
            writeln!(input, "{{ {line}\n}} > {output:?} 2>&1 < /dev/null; echo $? > {status:?}")
                .expect("the shell runs");
            let read = |file| std::fs::read_to_string(file).unwrap_or_default();
            let code = until(line, || Some(read(&status)).filter(|code| code.ends_with('\n')));
            printed += &read(&output);
            assert_eq!(code, "0\n", "{line}: {printed}");
        }

        printed
    }
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.shell), Signal::KILL);
        let _ = self.shell.wait();
    }
}

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

fn takes_pictures() -> bool {
    text_from_environment("PICTURES").is_some()
}

impl Page {
    /// Clicks the playground's button that has these attributes, once it is enabled.
    fn click_control(&mut self, attributes: &str) {
        let selector = format!("#playground {attributes}[aria-disabled=false]");
        self.browser.wait_until(&format!("document.querySelector({selector:?})"));
        self.browser.click(&selector);
    }

    /// Takes a picture for the tour, from the top of element `from` to the bottom of element `to`.
    fn picture(&mut self, name: &str, from: &str, to: &str) {
        if !takes_pictures() {
            return;
        }

        self.browser.evaluate("document.activeElement.blur()");
        for (width, scheme) in
            [390, 800, 1_280].into_iter().flat_map(|width| [(width, "light"), (width, "dark")])
        {
            self.browser.resize(width, 1.0, scheme);
            let file = target_directory().join(format!("pictures/{name}-{width}-{scheme}.png"));
            self.browser.screenshot("body", "body", &file);
        }

        self.browser.resize(1_280, 1.5, "light");
        self.browser.screenshot(from, to, &docs().join(format!("pictures/{name}.webp")));
        self.browser.resize(1_280, 1.0, "light");
    }
}

fn split(reader: &mut Reader<'_>, page: &mut Page) {
    reader.types("split-region");
    page.until_text_contains("#totals", "3 regions");
    page.browser.evaluate("document.querySelector('#strip').focus()");
    page.browser.press("Home");
    page.until_text_contains("#region", "Rangehidden");
    page.browser.click("#show-keys");
    page.until_text_contains("#region", "Rangefirst key to m");
    page.picture("split", "#key-space", "#key-space");
    page.browser.click("#show-keys");
    page.until_text_contains("#region", "Rangehidden");
    page.browser.click("#region [data-region]");
}

fn conflict(reader: &mut Reader<'_>) -> [Terminal; 2] {
    reader.types("skerry shell");
    let open = || open_shell(reader.env, reader.scheduler);
    let mut shells = [open(), open()];

    // The first shell writes, the second commits, and the first fails.
    for _ in 0..3 {
        reader.types_in_shell(&mut shells);
    }
    shells
}

fn browse(reader: &mut Reader<'_>, shells: &mut [Terminal; 2], page: Page) -> Page {
    let Page { mut browser, scheduler } = page;
    let has_text = |selector: &str, text: &str| {
        format!("document.querySelector({selector:?}).textContent.includes({text:?})")
    };

    browser.open(&format!("http://{scheduler}/data"));
    browser.click("#show-keys");
    browser.wait_until(&has_text("#keys", "apple"));
    browser.click("label:has([name=kind][value=txn])");
    browser.wait_until(&has_text("#keys", "alice"));
    browser.click("#keys li");
    browser.wait_until(&has_text("#detail", "alice"));

    reader.types_in_shell(shells);
    browser.wait_until(&has_text("#keys", "carol"));
    Page::open(browser, scheduler)
}

fn load(page: &mut Page) {
    page.click_control("[data-action=load]");
    page.until_text_contains("#totals", "34 regions");
    page.browser.wait_until(r"/[1-9][\d,]* transactions committed/.test(read.text('#playground'))");
}

fn browse_sample(Page { browser, scheduler }: Page) -> Page {
    let mut page = Page::load(browser, &format!("http://{scheduler}/data"), scheduler);
    page.browser.click("#show-keys");
    page.browser.click("label:has([name=kind][value=txn])");
    page.until_text_contains("#keys", "sample/");
    page.until_text_contains("#live", "Live");

    // The busiest account follows alice, bob and carol.
    page.browser.click("#keys li:nth-child(4)");
    page.until_text_contains("#detail", "balance");
    page.browser.wait_until("read.texts('#versions summary').length > 5");
    page.picture("data", "body", "#browser");
    Page::open(page.browser, scheduler)
}

fn balance(page: &mut Page) {
    page.click_control("[data-action=add]");
    page.browser.wait_until("read.stores()[3]?.[4] > 0");
    page.until_text_contains("#operators", "unevenly spread");

    page.until_text_contains("#hot-keys td", "hidden");
    page.until_text_contains("#slow-requests td", "hidden");
    page.browser.wait_until("/^[1-9]/.test(read.text('#activity b'))");

    if takes_pictures() {
        // Some history for the charts.
        sleep_for(Duration::from_secs(150));
    }
    page.picture("cluster", "body", "#activity");
    page.picture("why", "#operators", "#operators");

    page.browser.click("#show-keys");
    page.agrees("read.texts('#hot-keys code')[0]", "top --show-keys", |top| {
        Value::from(top["activity"]["hot_keys"][0]["key"].as_str().unwrap_or("none"))
    });
    page.browser.click("#show-keys");

    page.agrees_with_ctl();

    // Around these widths, the longer numbers stop fitting.
    let numbered = [700, 900, 1_000, 1_100, 1_600].map(|width| {
        page.browser.resize(width, 1.0, "light");
        page.browser.evaluate("read.numbered() / document.querySelector('#strip').ariaValueMax")
    });
    assert!(
        numbered.iter().all(|share| *share == 0 || *share == 1) && numbered[4] == 1,
        "{numbered:?}"
    );

    one_store(page);
}

fn one_store(page: &mut Page) {
    // The playground is one process.
    page.browser.wait_until("read.texts('#machines tbody tr').length === 1");
    page.until_text_contains("#machines", env!("CARGO_PKG_VERSION"));
    page.browser.wait_until(
        r"/\n(?!0\.00)[\d.]+ of \d+ cores?\n[\d.]+ [MG]iB of/.test(read.text('#machines td'))",
    );
    page.browser.evaluate(&format!("read.choose('store', {ISOLATED_STORE})"));
    page.browser.wait_until("/replicas [1-9]/.test(read.text('#activity'))");
    page.picture("store", "#activity", "#machines");
    page.is_accessible(1_280, "light");
}

fn isolate(reader: &mut Reader<'_>, page: &mut Page) {
    let store = ISOLATED_STORE;
    page.click_control(&format!("[data-action=isolate][data-store='{store}']"));
    page.until_text_contains("#findings", &format!("Store {store} is not responding"));
    page.browser.wait_until("/lacks? a replica/.test(read.text('#findings')) && !/no leader/.test(read.text('#findings'))");
    page.agrees_with_ctl();

    page.until_text_contains("#events", &format!("Store {store} is not responding"));
    page.until_text_contains("#playground", "Isolated");
    page.browser.wait_until("read.texts('#activity b').every((value) => value === '–')");
    page.browser.wait_until(&format!(
        "!read.text('#operators .running').includes('leader to store {store}.')"
    ));

    // The link leads to the region, whose explanation is that of `ctl`, apart from the seconds that pass.
    page.browser.evaluate("document.querySelector('.finding [data-region]').click()");
    page.until_text_contains("#region", "replaced after 10m");
    let region = page.browser.evaluate("Number(read.text('#region h3').split(' ')[1])");
    let script = r"read.texts('#region .explanation li').map((it) => it.replace(/\d/g, ''))";
    page.agrees(script, &format!("operator explain {region}"), |explained| {
        let lines = each(&explained["lines"]).filter_map(Value::as_str);
        lines.map(|line| line.replace(|character: char| character.is_ascii_digit(), "")).collect()
    });
    page.offers_valid_commands();
    page.picture("failure", "body", "#key-space");
    page.browser.evaluate("document.querySelectorAll('details').forEach((it) => (it.open = true))");
    page.is_accessible(320, "dark");
    page.is_accessible(800, "light");
    page.browser
        .evaluate("document.querySelectorAll('details').forEach((it) => (it.open = false))");

    reader.types("max-store-down-time");
    page.until_text_contains("#findings", "Its replicas were rebuilt on other stores");
    page.until_text_contains(".finding code", &format!("store offline {store}"));
    page.click_control("[data-action=reconnect]");
    page.until_text_contains("#verdict", "All is well");
}

/// Goes beyond the tour: removes the store whose charts are selected.
fn remove_store(page: &mut Page) {
    let store = ISOLATED_STORE;
    page.ctl(&format!("store offline {store}"));
    page.until_text_contains("#verdict", "All is well");
    page.until_text_contains("#events", &format!("Store {store} was removed"));
    page.until_text_contains("#events", "Setting max-store-down-time was changed");
    // The charts were those of the removed store.
    page.browser
        .wait_until("read.texts('.chart').length === 4 && !document.querySelector('select').value");
    page.agrees_with_ctl();
}

fn collect_garbage(reader: &mut Reader<'_>, page: &mut Page) {
    reader.types("gc run");
    page.until_text_contains("#collection", "Barrier tour keeps versions");
    page.agrees_with_ctl();
}

mod slow {
    use super::*;

    #[test]
    fn each_step_of_the_tour_shows_on_the_page() {
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let mut reader = Reader::new(&env);
        reader.types("playground");
        let mut page = Page::open(browser, reader.scheduler);
        page.until_text_contains("#verdict", "All is well");
        page.until_text_contains("#totals", "3 stores · 2 regions · 1 scheduler");
        page.agrees_with_ctl();

        split(&mut reader, &mut page);
        let mut shells = conflict(&mut reader);
        let mut page = browse(&mut reader, &mut shells, page);
        load(&mut page);
        let mut page = browse_sample(page);
        balance(&mut page);

        reader.types_in_shell(&mut shells);
        page.until_text_contains("#verdict", "All is well");
        isolate(&mut reader, &mut page);
        collect_garbage(&mut reader, &mut page);
        remove_store(&mut page);
        crate::boundaries::assert_clients_scan(&env, reader.scheduler);

        assert!(reader.types("ctl top").contains("store  address"));
        reader.types("kill");
        page.until_text_contains("#verdict", "No contact with the cluster");
        assert_eq!(reader.blocks, [""; 0], "the tour has steps that this test does not take");
    }
}
