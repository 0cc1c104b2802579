//! A node may start with a soft limit on open files that is lower than its number of Raft log
//! files. The node must still be able to open its Raft log.

use nix::sys::signal::Signal;
use std::path::Path;
use std::process::Command;
use strata_tests::{Cluster, ClusterOptions, RAFT_ENGINE, WHOLE_LOGS, strata_binary};

/// A low soft limit on open files. It simulates systemd's default limit on a smaller scale.
const SOFT_LIMIT: usize = 128;
/// Number of writes, each of which fills one log file.
const WRITES: u32 = 400;

/// Returns a wrapper command that lowers the soft limit and then executes its arguments.
fn with_few_files() -> Vec<String> {
    let script = format!("ulimit -Sn {SOFT_LIMIT} && exec \"$@\"");
    ["sh", "-c", &script, "sh"].map(str::to_owned).into()
}

fn log_files(dir: &Path) -> usize {
    let files = dir.join("raft").read_dir().unwrap();
    let name = |file: std::io::Result<std::fs::DirEntry>| file.unwrap().path();
    let is_log = |path: &std::path::PathBuf| path.extension().is_some_and(|end| end == "log");
    files.map(name).filter(is_log).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_log_opens_with_more_files_than_the_soft_limit() {
    let small_files = [
        (RAFT_ENGINE, "log"),
        ("STRATA_STORAGE_LOG_FILE_SIZE", "64KiB"),
    ];
    let settings = WHOLE_LOGS.into_iter().chain(small_files);
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        environment: settings
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect(),
        ..ClusterOptions::default()
    })
    .await;
    let client = cluster.client().await;
    for number in 0..WRITES {
        let key = format!("file-{number}");
        let value = vec![b'v'; 50 << 10];
        client.put(key.as_bytes(), value).await.unwrap();
    }
    cluster.stop(1, Signal::SIGTERM).await;
    let dir = cluster.spec(1).dir.clone();
    let files = log_files(&dir);
    assert!(files > 2 * SOFT_LIMIT, "the log has {files} files");

    let args = with_few_files();
    let looked = Command::new(&args[0])
        .args(&args[1..])
        .arg(strata_binary())
        .args(["debug", "raft-state", "--data-dir"])
        .arg(&dir)
        .output()
        .unwrap();
    assert!(looked.status.success(), "{looked:?}");

    cluster.spec_mut(1).enter = args;
    cluster.start_all();
    cluster.wait_ready().await;
    let last = format!("file-{}", WRITES - 1);
    assert!(client.get(last.as_bytes()).await.unwrap().is_some());
}
