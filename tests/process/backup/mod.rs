//! Backups, restores and salvages, as `docs/backup.md` describes them.
//!
//! To block a command at a known point, a test stops reading the command's output or writing its
//! input.

mod abandoned;
mod aged;
mod bad_input;
mod copies;
mod create;
mod damage;
mod drill;
mod erasures;
mod follow;
mod forks;
mod keyspaces;
mod merges;
mod old_versions;
mod output;
mod restore;
mod salvage;
mod undo;
mod undo_command;

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use serde_json::Value;
use strata_client::txn::ApiVersion;
use strata_client::{RawClient, Scan, TxnClient};
use strata_proto::stratapb::{RawSpace, StoredPair};
use strata_tests::{Cluster, ClusterOptions, Finished, Running, eventually, strata};

use crate::snapshot::random_bytes;

/// A user that may do everything.
const ADMIN: &str = "node";
/// The pause before a command is polled again. Without it, polling would occupy a core.
const POLL_PAUSE: std::time::Duration = std::time::Duration::from_millis(200);
const MIB: usize = 1 << 20;
/// The size of the bulk data in MiB. It exceeds what a pipe and a command's queues can buffer, so
/// the command blocks before it has processed all of the data.
const BULK_MIB: u64 = 24;

async fn one_node() -> Cluster {
    Cluster::start_with(
        ClusterOptions {
            nodes: 1,
            ..ClusterOptions::default()
        }
        .stable(),
    )
    .await
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Calls `command` with `args` and the flags that connect as `user`, unless `args` name a certificate.
fn as_user<T>(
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
        .map(|_| crate::tls::flags(&cluster.certificates_of(user)));
    let mut all = vec!["--endpoints", &endpoints, "--timeout", "20"];
    all.extend(tls.iter().flatten().map(String::as_str));
    command(&[&all, args].concat())
}

fn start(cluster: &Cluster, args: &[&str]) -> Running {
    as_user(cluster, ADMIN, args, Running::start)
}

fn run(cluster: &Cluster, args: &[&str], input: &[u8]) -> Finished {
    as_user(cluster, ADMIN, args, |args| strata(args, input))
}

/// Runs a command that must succeed, and returns its JSON output.
fn json(cluster: &Cluster, args: &[&str], input: &[u8]) -> Value {
    let done = run(cluster, &[args, &["--format", "json"]].concat(), input).expect(0);
    serde_json::from_str(&done.stdout).unwrap()
}

#[track_caller]
fn assert_fails(done: Finished, reason: &str) {
    assert!(done.stderr.contains(reason), "{done:?}");
    done.expect(3);
}

fn archive_of(cluster: &Cluster, flags: &[&str]) -> Vec<u8> {
    let (mut backup, mut archive) = (
        start(cluster, &[&["backup", "create", "-"], flags].concat()),
        Vec::new(),
    );
    backup.take_stdout().read_to_end(&mut archive).unwrap();
    backup.wait().expect(0);
    archive
}

fn transactions(client: &RawClient, api: ApiVersion) -> TxnClient {
    TxnClient::new(client.scheduler().clone()).with_api_version(api)
}

/// Writes one key in an ordinary transaction.
async fn commit(client: &TxnClient, key: &[u8], value: impl Into<Bytes>) {
    let value = value.into();
    eventually("a commit", || {
        client.run(async |txn| txn.put(key, value.clone()).await)
    })
    .await;
}

async fn commit_bulk(client: &TxnClient) {
    for number in 0..2 * BULK_MIB {
        commit(
            client,
            format!("0bulk/{number:02}").as_bytes(),
            random_bytes(number, MIB / 2),
        )
        .await;
    }
}

async fn load(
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

async fn snapshot(client: &TxnClient) -> Vec<(Bytes, Bytes)> {
    eventually("a scan", async || {
        client.begin().await?.scan(Scan::default()).await
    })
    .await
}

/// Returns all raw pairs of a key space.
async fn dump(client: &RawClient, space: RawSpace) -> Vec<StoredPair> {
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

fn copy_directory(from: &Path, to: &Path) {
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
pub(crate) async fn split_at(client: &RawClient, boundary: &Bytes) {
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
