//! Loads a page in Chromium.

use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use serde_json::Value;

/// The result of loading a page in a browser.
pub struct LoadedPage {
    /// The final DOM.
    pub elements: String,
    /// Messages on the browser's console.
    pub console_messages: Vec<String>,
    /// All URLs that the page requested.
    pub requests: Vec<String>,
}

/// Opens a node's page in a window of the given width.
pub fn open(address: &str, path: &str, width: u32, flags: &[&str]) -> LoadedPage {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("requests.json");
    let mut browser = Command::new("chromium");
    browser
        .args([
            "--headless",
            "--disable-gpu",
            "--no-first-run",
            "--dump-dom",
        ])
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
        .arg(format!("--user-data-dir={}", dir.path().display()))
        .arg(format!("--log-net-log={}", log.display()))
        .arg(format!("--window-size={width},900"))
        .args(flags);
    if std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0) {
        // Chromium requires this flag when it runs as root.
        browser.arg("--no-sandbox");
    }
    let url = format!("http://{address}{path}");
    let ended = browser.arg(url).stdin(Stdio::null()).output();
    let ended = ended.expect("chromium starts; scripts/test-tools.sh installs it");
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
