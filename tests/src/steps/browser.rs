//! Loads a page in Chromium.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::eventually_sync;

const MISSING: &str = "chromium must run; scripts/test-tools.sh installs it";

/// The result of loading a page in a browser.
pub struct LoadedPage {
    /// The final DOM.
    pub elements: String,
    /// Messages on the browser's console.
    pub console_messages: Vec<String>,
    /// All URLs that the page requested.
    pub requests: Vec<String>,
}

/// Returns the command that starts Chromium with its profile in `dir`.
fn chromium(dir: &Path) -> Command {
    // Chromium expects the pipes of its debugging protocol as the file descriptors 3 and 4.
    let mut browser = Command::new("sh");
    browser
        .args(["-c", r#"exec chromium "$@" 3<&0 4>&1"#, "sh"])
        .args(["--headless", "--disable-gpu", "--no-first-run"])
        .args([
            "--disable-background-networking",
            "--disable-component-update",
        ])
        .args([
            "--disable-sync",
            "--disable-quic",
            "--enable-logging=stderr",
        ])
        // Avoid `/dev/shm`, because containers have little shared memory.
        .arg("--disable-dev-shm-usage")
        // Keep the browser's own services from sending requests.
        .arg("--disable-features=NetworkTimeServiceQuerying,OptimizationHints,MediaRouter")
        .arg("--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1")
        .arg(format!("--user-data-dir={}", dir.display()));
    if std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0) {
        // Chromium requires this flag when it runs as root.
        browser.arg("--no-sandbox");
    }
    browser
}

/// Opens a node's page in a window of the given width.
pub fn open(address: &str, path: &str, width: u32, flags: &[&str]) -> LoadedPage {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("requests.json");
    let mut browser = chromium(dir.path());
    browser
        .arg("--dump-dom")
        .arg(format!("--log-net-log={}", log.display()))
        .arg(format!("--window-size={width},900"))
        .args(flags);
    let url = format!("http://{address}{path}");
    let ended = browser.arg(url).stdin(Stdio::null()).output();
    let ended = ended.unwrap();
    assert_ne!(ended.status.code(), Some(127), "{MISSING}");
    let printed = String::from_utf8_lossy(&ended.stderr);
    let console_messages = printed.lines().filter(|line| line.contains("CONSOLE"));
    LoadedPage {
        elements: String::from_utf8_lossy(&ended.stdout).into_owned(),
        console_messages: console_messages.map(str::to_owned).collect(),
        requests: requests(&std::fs::read(log).unwrap_or_default(), address),
    }
}

/// Reads the browser's network log, and returns the URLs that were requested by pages from
/// `address`.
pub fn requests(log: &[u8], address: &str) -> Vec<String> {
    let log: Value = serde_json::from_slice(log).unwrap_or_default();
    let events = log["events"].as_array().into_iter().flatten();
    let page = format!("http://{address}");
    let of_page = events.filter(|event| event["params"]["initiator"] == page);
    let urls = of_page.filter_map(|event| event["params"]["url"].as_str());
    urls.map(str::to_owned).collect()
}

/// A page that stays open, and in which a test acts through JavaScript.
pub struct Tab {
    browser: Child,
    responses: BufReader<ChildStdout>,
    session: Option<Value>,
    _profile: TempDir,
}

impl Tab {
    /// Starts a browser, which begins to load `url`.
    pub fn open(url: &str) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut command = chromium(profile.path());
        command.arg("--remote-debugging-pipe").stderr(Stdio::null());
        let browser = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut browser = browser.unwrap();
        let mut tab = Tab {
            responses: BufReader::new(browser.stdout.take().unwrap()),
            browser,
            session: None,
            _profile: profile,
        };
        let mut target = tab.call("Target.createTarget", json!({ "url": url }));
        target["flatten"] = true.into();
        tab.session = Some(tab.call("Target.attachToTarget", target)["sessionId"].take());
        tab
    }

    /// Returns the value of a script, or null if it fails.
    pub fn run(&mut self, script: &str) -> Value {
        let request = json!({ "expression": script, "returnByValue": true });
        self.call("Runtime.evaluate", request)["result"]["value"].take()
    }

    /// Waits until the page has loaded, and a reader can see `text` on it.
    pub async fn wait_for(&mut self, text: &str) {
        eventually_sync(text, || {
            let seen = self.run("document.readyState == 'complete' && document.body.innerText");
            let is_seen = seen.as_str().is_some_and(|seen| seen.contains(text));
            is_seen.then_some(()).ok_or(seen)
        })
        .await;
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let mut request = json!({ "id": 1, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        write!(self.browser.stdin.as_ref().unwrap(), "{request}\0").expect(MISSING);
        loop {
            let mut message = Vec::new();
            self.responses.read_until(0, &mut message).unwrap();
            assert_eq!(message.pop(), Some(0), "{MISSING}");
            let mut message: Value = serde_json::from_slice(&message).unwrap();
            // Events have no ID.
            if message["id"] == 1 {
                return message["result"].take();
            }
        }
    }
}

impl Drop for Tab {
    fn drop(&mut self) {
        // This first closes the browser's input, on which it exits.
        let _ = self.browser.wait();
    }
}
