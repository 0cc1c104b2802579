//! `strata txn watch`.

use std::io::{BufRead, BufReader};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use serde_json::{Value, json};
use strata_client::internal::past::date;
use strata_client::{Options, TxnClient};
use strata_keys::memcomparable;
use strata_proto::PERMISSION_DENIED;
use strata_proto::stratapb::ChangeGrant;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_grant::Keys;
use strata_tests::{Cluster, DEADLINE, Running, eventually};

fn start(cluster: &Cluster, flags: &str) -> Running {
    let (endpoints, timeout) = (cluster.endpoints_flag(), DEADLINE.as_secs());
    let line = format!("--endpoints {endpoints} --timeout {timeout} txn watch {flags}");
    Running::start(&Vec::from_iter(line.split_whitespace()))
}

/// A running watch, whose output is read only on demand.
struct Watcher {
    process: Running,
    lines: Receiver<Value>,
}

impl Watcher {
    fn start(cluster: &Cluster, flags: &str) -> Self {
        let (mut process, (sender, lines)) = (start(cluster, flags), sync_channel(0));
        let mut output = BufReader::new(process.take_stdout()).lines();
        std::thread::spawn(move || {
            output.try_for_each(|line| sender.send(line.ok()?.parse().ok()?).ok())
        });
        Watcher { process, lines }
    }

    /// Reads until `ts` is resolved. Returns the other lines, and the resolved timestamp.
    fn read_to(&self, ts: u64) -> (Vec<Value>, u64) {
        let mut changes = Vec::new();
        loop {
            let line = self.lines.recv_timeout(DEADLINE).expect("a line");
            let at = line["ts"].as_u64().unwrap();
            if line["type"] != "resolved" {
                changes.push(line);
            } else if at >= ts {
                return (changes, at);
            }
        }
    }
}

async fn client(cluster: &Cluster) -> TxnClient {
    let options = Options {
        operation_timeout: DEADLINE,
        ..Options::default()
    };
    TxnClient::new(cluster.client_with(options).await.scheduler().clone())
}

async fn now(client: &TxnClient) -> u64 {
    client.timestamp().await.unwrap().version()
}

/// Commits a put or a deletion, and returns the line that reports it.
async fn commit(client: &TxnClient, key: &str, value: Option<&str>) -> Value {
    let mut txn = client.begin().await.unwrap();
    let mut line = if let Some(value) = value {
        txn.put(key.as_bytes(), value.to_owned()).await.unwrap();
        json!({ "type": "put", "key": key, "value": value })
    } else {
        txn.delete(key.as_bytes()).await.unwrap();
        json!({ "type": "delete", "key": key })
    };
    let ts = txn.commit().await.unwrap();
    line["ts"] = ts.version().into();
    let history = client.history(ts).await.unwrap();
    line["version"] = history.version(ts).to_string().into();
    line
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_across_a_split_and_killed_nodes() {
    let mut cluster = Cluster::start().await;
    let (txn, raw) = (client(&cluster).await, cluster.client().await);
    commit(&txn, "job/0", Some("too early")).await;
    let watcher = Watcher::start(&cluster, "--prefix job/");
    watcher.read_to(0);
    let first = commit(&txn, "job/1", Some("one")).await;
    commit(&txn, "other", Some("not watched")).await;
    let (changes, resolved) = watcher.read_to(now(&txn).await);
    assert_eq!(changes, [first]);
    watcher.process.kill();

    let mut expected = vec![commit(&txn, "job/1", None).await];
    let watcher = Watcher::start(&cluster, &format!("--prefix job/ --since {resolved}"));
    let boundary = [Bytes::from(memcomparable::encode(b"job/5"))];
    eventually("a split", || async {
        let region = cluster.region_of(&raw, &boundary[0]).await.region;
        if region.start_key == boundary[0] {
            return Ok(());
        }
        raw.admin()
            .split_region(region.id, &boundary)
            .await
            .map(drop)
    })
    .await;
    expected.push(commit(&txn, "job/9", Some("nine")).await);
    let mut changes = watcher.read_to(now(&txn).await).0;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    expected.push(commit(&txn, "job/2", Some("")).await);
    let end = now(&txn).await;
    changes.extend(watcher.read_to(end).0);
    assert_eq!(changes, expected);
    watcher.process.kill();

    let replay = Watcher::start(
        &cluster,
        &format!("--prefix job/ --since {resolved} --until {end}"),
    );
    assert_eq!(replay.read_to(end), (expected, end));
    replay.process.wait().expect(0);
    let foreign = format!("--since {resolved} --until {end}-3baa2afe647560bf");
    for (flags, advice) in [
        ("--since -1h", "no longer known: start at"),
        ("--since 2999-01-01T00:00:00Z", "in the future"),
        ("--until -1h", "ends before it begins"),
        (&foreign, "from another cluster"),
        ("--interval 0s", "from 1ms"),
    ] {
        let refused = start(&cluster, flags).wait();
        assert!(
            refused.code >= 2 && refused.stderr.contains(advice),
            "{refused:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_needs_only_a_read_grant_and_shows_only_its_keys() {
    let cluster = Cluster::start_shared().await;
    let files = cluster.certificates_of("alice");
    let [ca, certificate, key] =
        [&files.ca, &files.certificate, &files.key].map(|path| path.display());
    let tls = format!("--ca-path {ca} --cert-path {certificate} --key-path {key}");
    let keyspace = cluster
        .client()
        .await
        .scheduler()
        .keyspace("alice")
        .await
        .unwrap();
    let v1 = client(&cluster).await;
    let v2 = v1.clone().with_keyspace(keyspace);
    for (txn, keys, flags, erased) in [
        (
            &v1,
            Keys::Prefix("alice/".into()),
            "--prefix alice/",
            ["erased", "alice/", "alice0"],
        ),
        (
            &v2,
            Keys::Keyspace("alice".into()),
            "--keyspace alice",
            ["erased", "", ""],
        ),
    ] {
        let grant = ChangeGrant {
            user: "alice".into(),
            keys: Some(keys),
            read_only: true,
        };
        cluster.change_access(Change::Grant(grant)).await;
        let watcher = Watcher::start(&cluster, &format!("{tls} {flags}"));
        watcher.read_to(0);
        commit(&v1, "bob/k", Some("secret")).await;
        let put = commit(txn, "alice/k", Some("v")).await;
        assert_eq!(watcher.read_to(now(txn).await).0, [put]);
        txn.destroy_range(b"", b"").await.unwrap();
        let (lines, _) = watcher.read_to(now(txn).await);
        assert_eq!(["type", "start", "end"].map(|name| &lines[0][name]), erased);
        watcher.process.kill();
    }
    for flags in ["", "--prefix bob/", "--keyspace bob"] {
        let refused = start(&cluster, &format!("{tls} {flags}")).wait();
        assert!(
            refused.stdout.is_empty() && refused.stderr.contains(PERMISSION_DENIED),
            "{refused:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_that_is_not_read_blocks_no_writer_and_stores_no_values() {
    let cluster = Cluster::start_stable().await;
    let txn = client(&cluster).await;
    let journal_bytes = || {
        let name = "strata_feed_journal_written_bytes_total";
        cluster
            .ids()
            .iter()
            .map(|id| cluster.metric(*id, name))
            .sum::<f64>()
    };
    commit(&txn, "early", Some("v")).await;
    assert_eq!(journal_bytes(), 0.0);
    let watcher = Watcher::start(&cluster, "");
    watcher.read_to(0);
    // Each value fills the pipe, and together they fill several pages.
    let (value, mut expected) = ("v".repeat(100_000), Vec::new());
    for number in 10..50 {
        expected.push(commit(&txn, &format!("k{number}"), Some(&value)).await);
    }
    assert!((1.0..value.len() as f64).contains(&journal_bytes()));
    assert!(watcher.read_to(now(&txn).await).0 == expected);
    watcher.process.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_with_a_snapshot_works_as_the_first_call() {
    let cluster = Cluster::start_stable().await;
    let watcher = Watcher::start(&cluster, "config --snapshot");
    watcher.read_to(0);
    let txn = client(&cluster).await;
    let put = commit(&txn, "config", Some("v")).await;
    assert_eq!(watcher.read_to(now(&txn).await).0, [put]);
    watcher.process.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn history_of_an_unused_cluster_outlasts_its_first_scheduler() {
    let cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let ready = date(UNIX_EPOCH.elapsed().unwrap().as_millis() as i64);
    let raw = cluster.client().await;
    let admin = raw.admin();
    for store_id in [2, 3] {
        eventually("a transfer", || admin.transfer_leader(1, store_id)).await;
    }
    let txn = client(&cluster).await;
    let put = commit(&txn, "config", Some("v")).await;
    let watcher = Watcher::start(&cluster, &format!("config --since {ready}"));
    assert_eq!(watcher.read_to(now(&txn).await).0, [put]);
    watcher.process.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn command_runs_at_the_start_and_once_after_the_changes_during_a_run() {
    let cluster = Cluster::start_stable().await;
    let txn = client(&cluster).await;
    commit(&txn, "config/a", Some("1")).await;
    let dir = tempfile::tempdir().unwrap();
    let (script, gate) = (dir.path().join("reload.sh"), dir.path().join("gate"));
    // This script is the command that the watch runs. It prints its input as one line, waits until
    // the test creates the file `gate`, and then exits with an error.
    let text = r#"echo "[$(paste -sd,)]"; until rm "$1" 2>/dev/null; do sleep 0.02; done; exit 1"#;
    std::fs::write(&script, text).unwrap();
    let flags = format!(
        "--prefix config/ -- sh {} {}",
        script.display(),
        gate.display()
    );
    let watcher = Watcher::start(&cluster, &flags);
    let input = || watcher.lines.recv_timeout(DEADLINE).expect("a run");
    let end_run = || std::fs::write(&gate, "").unwrap();
    assert_eq!(input(), json!([{ "key": "config/a", "value": "1" }]));

    commit(&txn, "config/a", None).await;
    commit(&txn, "config/b", Some("2")).await;
    end_run();
    assert_eq!(input(), json!([{ "key": "config/b", "value": "2" }]));
    end_run();
    commit(&txn, "other", Some("not watched")).await;
    commit(&txn, "config/b", None).await;
    assert_eq!(input(), json!([]));
    watcher.process.kill();

    for (flags, code, advice) in [
        ("config -- /no/such/program", 3, "cannot run"),
        ("-- echo changed", 2, "needs a key or a prefix"),
        ("config --snapshot -- true", 2, "omit --snapshot"),
    ] {
        let finished = start(&cluster, flags).wait().expect(code);
        assert!(finished.stderr.contains(advice), "{finished:?}");
    }

    // `--` normally introduces the command that the watch runs. But if no key precedes it, it must
    // still introduce a key that begins with a hyphen.
    let dashed = commit(&txn, "-key", Some("v")).await;
    let watcher = Watcher::start(&cluster, "--snapshot -- -key");
    assert_eq!(watcher.read_to(0).0, [dashed]);
    watcher.process.kill();
}
