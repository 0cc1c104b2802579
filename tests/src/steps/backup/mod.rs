//! Commands and data for tests of backups, restores and undo.

mod abandoned;
mod follow;
mod salvage;

pub use abandoned::{HOUR, Reached, abandon};
pub use follow::{assert_ends_with_error, backed_up, follow};
pub use salvage::{files, salvage};

use std::io::Read;
use std::path::Path;

use crate::tls_flags;
use crate::{Cluster, ClusterOptions, Finished, Running, eventually, strata};
use bytes::Bytes;
use serde_json::Value;
use strata_client::txn::{ApiVersion, Check, Conditional};
use strata_client::{RawClient, Scan, TxnClient};
use strata_proto::stratapb::{RawSpace, StoredPair};

use crate::steps::snapshot::random_bytes;

/// A user that may do everything.
pub const ADMIN: &str = "node";

/// The pause before a command is polled again. Without it, polling would occupy a core.
pub const POLL_PAUSE: std::time::Duration = std::time::Duration::from_millis(200);

pub const MIB: usize = 1 << 20;

/// The size of the bulk data in MiB. It exceeds what a pipe and a command's queues can buffer, so
/// the command blocks before it has processed all of the data.
pub const BULK_MIB: u64 = 24;

pub async fn one_node() -> Cluster {
    Cluster::start_with(
        ClusterOptions {
            nodes: 1,
            ..ClusterOptions::default()
        }
        .stable(),
    )
    .await
}

pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Calls `command` with `args` and the flags that connect as `user`, unless `args` name a certificate.
pub fn as_user<T>(
    cluster: &Cluster,
    user: &str,
    args: &[&str],
    command: impl FnOnce(&[&str]) -> T,
) -> T {
    let endpoints = cluster.endpoints_flag();
    let tls = cluster
        .security
        .as_ref()
        .filter(|_| !args.contains(&"--cert-path"))
        .map(|_| tls_flags(&cluster.certificates_of(user)));
    let mut all = vec!["--endpoints", &endpoints, "--timeout", "20"];
    all.extend(tls.iter().flatten().map(String::as_str));
    command(&[&all, args].concat())
}

pub fn start(cluster: &Cluster, args: &[&str]) -> Running {
    as_user(cluster, ADMIN, args, Running::start)
}

pub fn run(cluster: &Cluster, args: &[&str], input: &[u8]) -> Finished {
    as_user(cluster, ADMIN, args, |args| strata(args, input))
}

/// Runs a command that must succeed, and returns its JSON output.
pub fn json(cluster: &Cluster, args: &[&str], input: &[u8]) -> Value {
    let done = run(cluster, &[args, &["--format", "json"]].concat(), input).expect(0);
    serde_json::from_str(&done.stdout).unwrap()
}

#[track_caller]
pub fn assert_fails(done: Finished, reason: &str) {
    assert!(done.stderr.contains(reason), "{done:?}");
    done.expect(3);
}

pub fn archive_of(cluster: &Cluster, flags: &[&str]) -> Vec<u8> {
    let (mut backup, mut archive) = (
        start(cluster, &[&["backup", "create", "-"], flags].concat()),
        Vec::new(),
    );
    backup.take_stdout().read_to_end(&mut archive).unwrap();
    backup.wait().expect(0);
    archive
}

pub fn transactions(client: &RawClient, api: ApiVersion) -> TxnClient {
    TxnClient::new(client.scheduler().clone()).with_api_version(api)
}

/// Writes one key in an ordinary transaction.
pub async fn commit(client: &TxnClient, key: &[u8], value: impl Into<Bytes>) {
    let value = value.into();
    eventually("a commit", || {
        client.run(async |txn| txn.put(key, value.clone()).await)
    })
    .await;
}

pub async fn commit_bulk(client: &TxnClient) {
    for number in 0..2 * BULK_MIB {
        commit(
            client,
            format!("0bulk/{number:02}").as_bytes(),
            random_bytes(number, MIB / 2),
        )
        .await;
    }
}

pub async fn load(
    client: &RawClient,
    space: RawSpace,
    key: &[u8],
    value: impl Into<Bytes>,
    expires_at_ms: u64,
) {
    let pair = StoredPair {
        key: key.to_vec().into(),
        value: value.into(),
        expires_at_ms,
    };
    eventually("a load", || client.load(space, vec![pair.clone()])).await;
}

pub async fn snapshot(client: &TxnClient) -> Vec<(Bytes, Bytes)> {
    eventually("a scan", async || {
        client.begin().await?.scan(Scan::default()).await
    })
    .await
}

/// Returns all raw pairs of a key space.
pub async fn dump(client: &RawClient, space: RawSpace) -> Vec<StoredPair> {
    let (mut pairs, mut start) = (Vec::new(), Bytes::new());
    loop {
        let page = client.dump(space, &start, &Bytes::new()).await.unwrap();
        pairs.extend(page.pairs);
        start = page.next;
        if start.is_empty() {
            return pairs;
        }
    }
}

pub fn copy_directory(from: &Path, to: &Path) {
    assert!(
        std::process::Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

/// Splits a region at `boundary`, retrying on errors. Each attempt first checks whether the
/// boundary already exists, because a request that returned an error may still have been executed.
pub async fn split_at(client: &RawClient, boundary: &Bytes) {
    eventually("a split", async || {
        let region = client.scheduler().region(boundary).await?.region;
        if region.start_key == boundary {
            return Ok(());
        }
        let keys = std::slice::from_ref(boundary);
        client.admin().split_region(region.id, keys).await.map(drop)
    })
    .await;
}

pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

pub fn attempt(cluster: &Cluster, line: &str) -> Finished {
    run(cluster, &words(line), b"")
}

/// Runs commands that must succeed, separated by semicolons. Returns their output on one line.
pub fn ok(cluster: &Cluster, lines: &str) -> String {
    let printed = lines
        .split(';')
        .map(|line| attempt(cluster, line).expect(0).stdout);
    words(&String::from_iter(printed)).join(" ")
}

pub async fn now(client: &TxnClient) -> String {
    let timestamp = eventually("a timestamp", || client.timestamp()).await;
    timestamp.version().to_string()
}

/// Starts a node whose history has begun.
pub async fn node() -> (Cluster, TxnClient) {
    let cluster = one_node().await;
    let client = transactions(&cluster.client().await, ApiVersion::V1);
    commit(&client, b"z", "0").await;
    (cluster, client)
}

/// Returns the date on this machine's clock, well apart from earlier and later writes.
pub fn note_date() -> String {
    let pause = || std::thread::sleep(std::time::Duration::from_millis(300));
    pause();
    let now = std::time::UNIX_EPOCH.elapsed().unwrap();
    pause();
    strata_client::internal::past::date(now.as_millis() as i64)
}

/// Returns whether a write that is fenced by this token commits.
pub async fn passes(client: &TxnClient, lock: &'static [u8], token: u64) -> bool {
    let (checks, writes) = (
        [Check::Lock {
            key: lock.into(),
            token,
        }],
        [("fenced".into(), None)],
    );
    let outcome = eventually("a fenced write", || client.write_if(&checks, &writes)).await;
    matches!(outcome, Conditional::Committed(_))
}
