//! Headless Chromium, driven through its DevTools protocol, and the accessibility checker axe-core.
//!
//! With `--remote-debugging-pipe`, Chromium reads JSON messages from descriptor 3 and writes to descriptor 4, each
//! ended by a zero byte. That needs neither a port nor a driver. Names that end in `.test` resolve to 127.0.0.1, and no
//! other name resolves.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use skerry_base::time::spawn;

use crate::process::{TestEnv, install_lock, target_directory};
use crate::wait::{WAIT_TIMEOUT, poll};

const AXE: &str = "axe-core@4.14.1";
/// The most unread messages that are queued before Chromium is blocked.
const MESSAGES_MAX: usize = 1_024;

const FLAGS: [&str; 11] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
    "--no-proxy-server",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// One tab. Dropping it kills the browser.
pub struct Browser {
    child: Child,
    messages: Receiver<Value>,
    session: Option<Value>,
    calls: u64,
    /// Uncaught exceptions and violations of the content policy.
    pub errors: Vec<String>,
    /// Printed if a wait times out. They are not errors, because some tests expect them.
    failed_requests: Vec<String>,
}

impl Browser {
    /// Starts Chromium with its profile in `env`. Fails if it is not installed.
    pub fn start(env: &TestEnv) -> Result<Browser, String> {
        let is_installed = |name: &&str| Command::new(name).arg("--version").output().is_ok();
        let program =
            ["chromium", "chromium-browser", "google-chrome"].into_iter().find(is_installed);

        let mut child = Command::new("sh")
            .args(["-c", r#"exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#, "sh"])
            .arg(program.ok_or("Chromium is not installed")?)
            .args(FLAGS)
            // Chromium refuses to run as root with its sandbox.
            .args(geteuid().is_root().then_some("--no-sandbox"))
            .arg(format!("--user-data-dir={}", env.path("browser").display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .expect("every system has sh");

        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let (sender, messages) = sync_channel(MESSAGES_MAX);
        spawn("browser", move || {
            let mut parsed =
                output.split(0).map_while(|bytes| serde_json::from_slice(&bytes.ok()?).ok());
            let _closed = parsed.try_for_each(|message| sender.send(message));
        });

        let (errors, failed_requests) = Default::default();
        let mut browser =
            Browser { child, messages, session: None, calls: 0, errors, failed_requests };

        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", attach)["sessionId"].take());

        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser.call("Emulation.setFocusEmulationEnabled", json!({ "enabled": true }));
        browser.resize(1_280, 1.0, "light");
        Ok(browser)
    }

    /// Calls a method of the DevTools protocol, and returns its result.
    #[track_caller]
    pub fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            call["sessionId"] = session.clone();
        }

        let input = self.child.stdin.as_mut().expect("it is piped");
        input.write_all(format!("{call}\0").as_bytes()).expect("Chromium runs");

        loop {
            let mut message = self.messages.recv_timeout(WAIT_TIMEOUT).expect("Chromium answers");
            if message["id"] == self.calls {
                assert!(message["error"].is_null(), "{method}: {}", message["error"]);
                return message["result"].take();
            }

            let entry = &message["params"]["entry"];
            if entry["source"] == "security" || message["method"] == "Runtime.exceptionThrown" {
                self.errors.push(message["params"].to_string());
            } else if entry["source"] == "network" {
                self.failed_requests.push(format!("{}: {}", entry["url"], entry["text"]));
            }
        }
    }

    /// Loads a page.
    pub fn open(&mut self, url: &str) {
        let opened = self.call("Page.navigate", json!({ "url": url }));
        assert!(opened["errorText"].is_null(), "{url}: {opened}");
        self.wait_until("document.readyState === 'complete'");
    }

    /// Evaluates JavaScript in the page, and returns the value. A promise is awaited.
    #[track_caller]
    pub fn evaluate(&mut self, script: &str) -> Value {
        let call = json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        let mut result = self.call("Runtime.evaluate", call);
        assert!(
            result["exceptionDetails"].is_null(),
            "{script:.200}: {}",
            result["exceptionDetails"]
        );
        result["result"]["value"].take()
    }

    /// Waits until an expression is truthy.
    #[track_caller]
    pub fn wait_until(&mut self, condition: &str) {
        let script = format!("Boolean({condition})");
        if poll(WAIT_TIMEOUT, || (self.evaluate(&script) == true).then_some(())).is_none() {
            let text = self.evaluate("document.body.innerText");
            let text = text.as_str().unwrap_or_default();
            let errors = &self.errors;
            let failed = self.failed_requests.join("\n");
            panic!(
                "timed out waiting until {condition}; the page says:\n{text}\n{errors:?}\n{failed}"
            );
        }
    }

    /// Presses a key, named as in `KeyboardEvent.key`.
    pub fn press(&mut self, key: &str) {
        let text = match key {
            "Enter" => "\r",
            _ if key.len() == 1 => key,
            _ => "",
        };
        self.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "key": key, "text": text }));
        self.call("Input.dispatchKeyEvent", json!({ "type": "keyUp", "key": key }));
    }

    /// Clicks the middle of an element with the mouse.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        let [x, y, width, height] = self.bounds(selector, true);
        let x = x + width / 2.0;
        let y = y + height / 2.0;
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    /// Sets the window's width, its pixel density, and the colour scheme: `light` or `dark`.
    pub fn resize(&mut self, width: u32, density: f64, scheme: &str) {
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": density, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
        let scheme = json!({ "name": "prefers-color-scheme", "value": scheme });
        self.call("Emulation.setEmulatedMedia", json!({ "features": [scheme] }));
        self.evaluate(
            "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))",
        );
    }

    /// Saves the page from the top of element `from` to the bottom of element `to`, as `.png` or `.webp`.
    pub fn screenshot(&mut self, from: &str, to: &str, file: &Path) {
        let width = self.evaluate("scrollTo(0, 0), innerWidth");
        let [_, top, ..] = self.bounds(from, false);
        let [_, y, _, height] = self.bounds(to, false);
        let top = (top - 12.0).max(0.0);
        let clip = json!({ "x": 0, "y": top, "width": width, "height": y + height + 12.0 - top, "scale": 1 });

        let format = file.extension().and_then(|extension| extension.to_str());
        let wanted =
            json!({ "format": format, "quality": 82, "clip": clip, "captureBeyondViewport": true });
        let picture = self.call("Page.captureScreenshot", wanted)["data"].take();

        // The browser has a decoder for Base64, and the tests have none.
        let bytes =
            self.evaluate(&format!("Array.from(atob({picture}), (it) => it.charCodeAt(0))"));
        let bytes: Vec<u8> = serde_json::from_value(bytes).expect("bytes");

        std::fs::create_dir_all(file.parent().expect("a file has a directory"))
            .expect("a directory");
        std::fs::write(file, bytes).expect("the picture can be written");
    }

    /// Returns every violation of an accessibility rule that axe-core finds. Fails if it cannot be installed.
    pub fn audit_accessibility(&mut self) -> Result<Vec<String>, String> {
        if self.evaluate("typeof axe") == "undefined" {
            self.evaluate(&axe_source()?);
        }
        let found = self.evaluate(
            "axe.run({ preload: false, resultTypes: ['violations'] }).then(({ violations }) => violations.flatMap(
                (rule) => rule.nodes.map((node) => `${rule.impact}, ${rule.id}: ${node.html}: ${node.failureSummary}`)))",
        );
        Ok(serde_json::from_value(found).expect("sentences"))
    }

    /// Returns an element's left, top, width and height in the window.
    #[track_caller]
    fn bounds(&mut self, selector: &str, reveals: bool) -> [f64; 4] {
        let bounds = self.evaluate(&format!(
            "{{ const element = document.querySelector({selector:?});
                if ({reveals}) element.scrollIntoView({{ block: 'center' }});
                const {{ x, y, width, height }} = element.getBoundingClientRect();
                [x, y, width, height] }}"
        ));
        serde_json::from_value(bounds).expect("four numbers")
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

/// Returns the source of axe-core, which npm installs below the target directory at first use.
fn axe_source() -> Result<String, String> {
    let _alone = install_lock(AXE);
    let directory = target_directory().join(AXE);
    let source = directory.join("node_modules/axe-core/axe.min.js");

    if !source.exists() {
        let mut install = Command::new("npm");
        install.args(["install", "--no-save", "--ignore-scripts", "--no-audit", AXE, "--prefix"]);
        let output = install.arg(&directory).output().map_err(|error| format!("npm: {error}"))?;
        if !output.status.success() {
            return Err(format!(
                "{AXE} cannot be installed: {}",
                String::from_utf8_lossy(&output.stderr)
            ));
        }
    }

    std::fs::read_to_string(source).map_err(|error| error.to_string())
}
