//! Tests what operators see when a node starts or stops. A node that refuses to start prints the
//! reason in one line and exits with code 3. A node that was stopped or killed restarts without a
//! warning.

use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions, Permissions};
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use strata_storage::{
    Cf, DataDir, Durability, Engine, EngineOptions, ExpectedIdentity, ReadView, WriteBatch, keys,
};
use strata_tests::{
    Acknowledged, Cluster, ClusterOptions, DEADLINE, RAFT_ENGINE, ReservedPort, WHOLE_LOGS, strata,
};

/// Block size of the data engine's write-ahead log.
const BLOCK_BYTES: u64 = 32 << 10;
/// Size of one value in bytes.
const VALUE_BYTES: usize = 20_000;
/// Number of values that [`one_node_with`] writes. Value number N consists of the byte N, repeated.
const VALUES: u8 = 10;

/// Enables the data engine's own write-ahead log.
const DATA_LOG: (&str, &str) = ("STRATA_STORAGE_DATA_LOG", "on");

/// Starts one node and writes some data.
async fn one_node() -> (Cluster, Acknowledged) {
    one_node_with(&[]).await
}

async fn one_node_with(settings: &[(&str, &str)]) -> (Cluster, Acknowledged) {
    // Disable Raft log compaction, because a node recovers from a damaged data engine WAL by
    // replaying its Raft entries.
    let settings = [&WHOLE_LOGS[..], settings].concat();
    let environment = settings.iter();
    let cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        environment: environment
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        ..ClusterOptions::default()
    })
    .await;
    let client = cluster.client().await;
    let mut acknowledged = Acknowledged::default();
    // Write enough to fill more than two log blocks.
    for number in 0..VALUES {
        let key = bytes::Bytes::from(format!("key-{number}"));
        let value = bytes::Bytes::from(vec![number; VALUE_BYTES]);
        client.put(&key, value.clone()).await.unwrap();
        acknowledged.note(key, value);
    }
    (cluster, acknowledged)
}

/// Starts node 1, asserts that it exits with code 3, and returns its single error line.
async fn refusal(cluster: &mut Cluster) -> String {
    let log = cluster.spec(1).log.with_extension("refused");
    let _ = fs::remove_file(&log);
    let usual = std::mem::replace(&mut cluster.spec_mut(1).log, log);
    cluster.start_node(1);
    let status = cluster.ended(1).await;
    let output = cluster.output(1);
    cluster.spec_mut(1).log = usual;
    assert_eq!(status.code(), Some(3), "{output}");
    assert!(!output.contains("panicked"), "{output}");
    let errors: Vec<&str> = output
        .lines()
        .filter(|line| line.starts_with("error: "))
        .collect();
    assert_eq!(errors.len(), 1, "{output}");
    errors[0].to_string()
}

/// Asserts that `line` contains all of `parts`.
fn assert_contains(line: &str, parts: &[&str]) {
    for part in parts {
        assert!(line.contains(part), "{part:?} is missing in: {line}");
    }
}

fn dir(cluster: &Cluster) -> String {
    cluster.spec(1).dir.display().to_string()
}

/// Restarts the node, and asserts that it has all acknowledged writes.
async fn assert_recovers(cluster: &mut Cluster, acknowledged: &Acknowledged) {
    cluster.start_node(1);
    cluster.wait_ready().await;
    acknowledged.assert_present(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_refuses_the_data_dir_of_a_foreign_cluster() {
    let (mut cluster, acknowledged) = one_node().await;
    cluster.kill(1);
    let dir = dir(&cluster);
    let usual = cluster.spec(1).args.clone();
    let address = cluster.address(1);

    let other = ["--cluster-token", "another"].map(String::from);
    cluster.spec_mut(1).args = [&usual[..], &other].concat();
    let line = refusal(&mut cluster).await;
    assert_contains(&line, &[&dir, "belongs to cluster", "token"]);

    let two = format!("1={address},2=127.0.0.1:9");
    cluster.spec_mut(1).args = vec!["--initial-cluster".into(), two];
    let line = refusal(&mut cluster).await;
    assert_contains(&line, &[&dir, "initial stores [1], not [1, 2]"]);

    // Start on the directory of store 1 with a different store id.
    cluster.spec_mut(1).id = 2;
    cluster.spec_mut(1).args = vec!["--initial-cluster".into(), format!("2={address}")];
    let line = refusal(&mut cluster).await;
    assert_contains(&line, &[&dir, "belongs to store 1, not to store 2"]);

    cluster.spec_mut(1).id = 1;
    cluster.spec_mut(1).args = usual;
    assert_recovers(&mut cluster, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_refuses_an_unusable_data_dir_or_port() {
    let (mut cluster, acknowledged) = one_node().await;
    let dir = dir(&cluster);

    // The directory is in use: start the same node a second time, on another port.
    let pid = cluster.node(1).pid().to_string();
    let port = ReservedPort::any().unwrap().address();
    let members = format!("1={port}");
    let second = strata(
        &[
            "node",
            "--id",
            "1",
            "--addr",
            &port,
            "--data-dir",
            &dir,
            "--initial-cluster",
            &members,
        ],
        b"",
    )
    .expect(3);
    assert_contains(&second.stderr, &[&dir, "in use", &pid, "stop"]);
    acknowledged.assert_present(&cluster.client().await).await;
    cluster.kill(1);

    // The directory has a newer format.
    let format = cluster.spec(1).dir.join("FORMAT");
    let usual = fs::read(&format).unwrap();
    fs::write(&format, "strata 99\n").unwrap();
    let line = refusal(&mut cluster).await;
    assert_contains(&line, &[&dir, "format 99 is newer", "newer version"]);
    fs::write(&format, usual).unwrap();

    // The directory is read-only.
    let path = cluster.spec(1).dir.clone();
    fs::set_permissions(&path, Permissions::from_mode(0o555)).unwrap();
    let line = refusal(&mut cluster).await;
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    assert_contains(&line, &[&dir, "read-only"]);

    // The port is taken by a process that is not a node.
    let address = cluster.address(1);
    let taken = TcpListener::bind(&address).unwrap();
    let line = refusal(&mut cluster).await;
    assert_contains(&line, &[&address, "in use by another process"]);
    let (_, port) = address.rsplit_once(':').unwrap();
    let data = tempfile::tempdir().unwrap();
    let made = data.path().join("up");
    let data = made.to_str().unwrap();
    let args = ["up", "--nodes", "1", "--port", port, "--data-dir", data];
    let up = strata(&args, b"").expect(3);
    assert_contains(&up.stderr, &[&address, "in use by another process"]);
    assert!(!made.exists(), "a refused `up` created its directory");
    drop(taken);

    assert_recovers(&mut cluster, &acknowledged).await;
}

/// Returns the newest log file in an engine's directory.
fn wal(dir: &Path) -> PathBuf {
    paths(dir, "log").into_iter().max().expect("a log")
}

/// Returns the files in a directory that have this extension. A running node may remove a file at
/// any time.
fn paths(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|of| of.unwrap().path());
    files
        .filter(|path| path.extension().is_some_and(|ending| ending == extension))
        .collect()
}

fn flip(path: &Path, offset: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path);
    let file = file.unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    byte[0] ^= 1;
    file.write_all_at(&byte, offset).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_flipped_bit_in_the_raft_wal_prevents_startup() {
    for raft_engine in ["rocksdb", "log"] {
        let (mut cluster, acknowledged) = one_node_with(&[(RAFT_ENGINE, raft_engine)]).await;
        cluster.kill(1);
        let wal = wal(&cluster.spec(1).raft_dir());
        // Corrupt the start of the file, and then a record in the middle.
        for offset in [8, 5 * VALUE_BYTES as u64] {
            flip(&wal, offset);
            let line = refusal(&mut cluster).await;
            assert_contains(
                &line,
                &["raft engine", &wal.display().to_string(), "at offset "],
            );
            let place = line.split("at offset ").nth(1).unwrap();
            let digits = place.split(|c: char| !c.is_ascii_digit()).next().unwrap();
            let found: u64 = digits.parse().unwrap();
            assert!(
                found <= offset && offset < found + 2 * VALUE_BYTES as u64,
                "{offset}: {line}"
            );
            flip(&wal, offset);
        }
        assert_recovers(&mut cluster, &acknowledged).await;
    }
}

/// The marker file `synced` records how much of the Raft WAL was synced, so a node can detect that
/// the WAL was truncated. If the marker is missing too, the node can still detect the truncation,
/// because the data engine's applied index is beyond the end of the log.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_refuses_to_start_if_its_raft_wal_is_cut_short() {
    for raft_engine in ["rocksdb", "log"] {
        let settings = [DATA_LOG, (RAFT_ENGINE, raft_engine)];
        let (mut cluster, acknowledged) = one_node_with(&settings).await;
        cluster.kill(1);
        let dir = cluster.spec(1).raft_dir();
        let (wal, whole) = (wal(&dir), files_of(&dir));
        // Find the last acknowledged value, so that the truncation removes synced data. Later
        // records may be unsynced, and a node is allowed to lose those.
        let last_value = [VALUES - 1; 64];
        let mut windows = whole[&wal].windows(last_value.len());
        let found = windows.rposition(|bytes| bytes == last_value).unwrap();
        // Truncate the WAL twice. The first truncation removes the end of the last acknowledged
        // record, and the second removes many records.
        for length in [(found + last_value.len() - 1) as u64, BLOCK_BYTES] {
            let file = OpenOptions::new().write(true).open(&wal).unwrap();
            file.set_len(length).unwrap();
            let line = refusal(&mut cluster).await;
            let name = wal.display().to_string();
            assert_contains(&line, &["raft engine", &name, " at offset "]);
        }
        let marker = wal.with_file_name("synced");
        fs::remove_file(&marker).unwrap();
        let line = refusal(&mut cluster).await;
        assert_contains(&line, &["region ", "start check failed", "applied index"]);

        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
        for (path, bytes) in &whole {
            fs::write(path, bytes).unwrap();
        }
        let marker_bytes = &whole[&marker];
        fs::write(&marker, &marker_bytes[..marker_bytes.len() / 2]).unwrap();
        let line = refusal(&mut cluster).await;
        let name = marker.display().to_string();
        assert_contains(&line, &[&name, "remove it to start without this check"]);
        fs::remove_file(&marker).unwrap();
        assert_recovers(&mut cluster, &acknowledged).await;
    }
}

/// Returns every file in a directory with its content. No node may be using the directory.
fn files_of(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = fs::read_dir(dir).unwrap().map(|of| of.unwrap().path());
    files
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_recovers_from_a_flipped_bit_in_kv_wal() {
    let (mut cluster, acknowledged) = one_node_with(&[DATA_LOG]).await;
    cluster.kill(1);
    let wal = wal(&cluster.spec(1).dir.join("kv"));
    let length = wal.metadata().unwrap().len();
    assert!(length > BLOCK_BYTES, "{length} bytes are too few");
    flip(&wal, length / 2);
    // The writes after the corrupt record are replayed from the Raft log.
    assert_recovers(&mut cluster, &acknowledged).await;
}

/// Corrupts the data engine's WAL after the engine has flushed SST files. The node can recover only
/// if no column family has an SST file that is newer than the corrupt record. If there is such a
/// file, RocksDB refuses to open.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_with_ssts_recovers_from_a_flipped_bit_in_kv_wal() {
    let buffer = ("STRATA_STORAGE_WRITE_BUFFER_SIZE", "128KiB");
    let (mut cluster, mut acknowledged) = one_node_with(&[DATA_LOG, buffer]).await;
    let client = cluster.client().await;
    let dir = cluster.spec(1).dir.join("kv");
    for number in 0.. {
        let length = wal(&dir).metadata().map_or(0, |log| log.len());
        if paths(&dir, "sst").len() > 1 && length > BLOCK_BYTES {
            cluster.kill(1);
            if wal(&dir).metadata().unwrap().len() > BLOCK_BYTES {
                break;
            }
            // A flush started a new WAL just before the kill, so the WAL is too short. Restart the
            // node and keep writing.
            assert_recovers(&mut cluster, &acknowledged).await;
        }
        let key = bytes::Bytes::from(format!("more-{number}"));
        let value = bytes::Bytes::from(vec![number as u8; VALUE_BYTES]);
        client.put(&key, value.clone()).await.unwrap();
        acknowledged.note(key, value);
    }
    flip(&wal(&dir), BLOCK_BYTES / 2);
    assert_recovers(&mut cluster, &acknowledged).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_flipped_bit_in_a_state_record_prevents_startup() {
    let (mut cluster, acknowledged) = one_node().await;
    let client = cluster.client().await;
    let region_id = cluster.region_of(&client, b"key-0").await.region.id;
    cluster.stop(1, Signal::SIGTERM).await;
    for (name, key) in [
        ("RegionLocalState", keys::region_state(region_id)),
        ("RaftApplyState", keys::apply_state(region_id)),
    ] {
        flip_record(&cluster.spec(1).dir, &key);
        let line = refusal(&mut cluster).await;
        let digits: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_contains(&line, &[name, &digits, "is corrupt"]);
        flip_record(&cluster.spec(1).dir, &key);
    }
    assert_recovers(&mut cluster, &acknowledged).await;
}

/// Flips a bit in a record of a stopped node's data engine.
fn flip_record(dir: &Path, key: &[u8]) {
    let options = EngineOptions::default();
    let dir = DataDir::open(dir, &options, &ExpectedIdentity::default()).unwrap();
    let kv = &dir.engines().kv;
    let mut record = kv.get(Cf::Raft, key).unwrap().unwrap().to_vec();
    record[0] ^= 1;
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raft, key.to_vec(), record);
    kv.write(&batch, Durability::Synced).unwrap();
}

/// This test also checks that no node panics: when the cluster is dropped, the harness searches
/// every node's output for panic messages.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_stop_on_signals_and_restart_without_errors() {
    let mut cluster = Cluster::start().await;
    let load = strata_tests::Load::start(&cluster.endpoints(), Default::default()).await;
    // SIGHUP, which operators often send to make a daemon reload its settings, must not stop the
    // node.
    let pid = nix::unistd::Pid::from_raw(cluster.node(3).pid() as i32);
    nix::sys::signal::kill(pid, Signal::SIGHUP).unwrap();
    load.wait_for(100).await;
    assert!(cluster.node(3).ended().is_none(), "SIGHUP stopped the node");
    for (id, signal) in [(1, Signal::SIGTERM), (2, Signal::SIGINT)] {
        load.wait_for(100).await;
        cluster.stop(id, signal).await;
        load.wait_for(100).await;
        cluster.start_node(id);
        cluster.wait_ready().await;
    }
    load.wait_for(100).await;
    cluster.kill(3);
    load.wait_for(100).await;
    cluster.start_node(3);
    cluster.wait_ready().await;
    let recorded = load.stop().await;
    recorded.assert_all(&cluster).await;
    for id in cluster.ids() {
        let output = cluster.output(id);
        let refused = output.lines().any(|line| line.starts_with("error: "));
        assert!(!refused, "{output}");
        assert_eq!(output.contains("stopped"), id != 3, "{output}");
    }
}

/// Like other commands, `strata node` exits with code 2 on invalid arguments, and creates no files.
#[tokio::test(flavor = "multi_thread")]
async fn node_exits_with_code_2_on_invalid_arguments() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path().join("node-1");
    let base = ["node", "--addr", "127.0.0.1:9", "--data-dir"];
    for (args, part) in [
        (&["--id", "1"][..], "--initial-cluster"),
        (
            &["--id", "2", "--initial-cluster", "1=a:1"],
            "does not include store 2",
        ),
        (&["--id", "0", "--initial-cluster", "1=a:1"], "--id"),
        (&["--id", "1", "--initial-cluster", "1=a"], "HOST:PORT"),
    ] {
        let args = [&base[..], &[dir.to_str().unwrap()], args].concat();
        let ended = strata(&args, b"").expect(2);
        assert_contains(&ended.stderr, &[part]);
    }
    assert!(!dir.exists(), "the directory was created");
}

#[tokio::test]
async fn systemd_is_notified_only_if_the_settings_are_usable() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let (cluster, _) = one_node_with(&[("NOTIFY_SOCKET", path.to_str().unwrap())]).await;
    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1\n");

    let address = cluster.address(1);
    for (level, words) in [("loud", "STRATA_LOG_LEVEL"), ("info", "in use")] {
        let refused = std::process::Command::new(strata_tests::strata_binary())
            .args([
                "node",
                "--id",
                "1",
                "--addr",
                &address,
                "--initial-cluster",
                &format!("1={address}"),
                "--data-dir",
            ])
            .arg(dir.path().join("data"))
            .env("NOTIFY_SOCKET", &path)
            .env("STRATA_LOG_LEVEL", level)
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains(words),
            "{refused:?}"
        );
        systemd.recv(&mut message).unwrap_err();
    }
}

#[tokio::test]
async fn systemd_is_notified_at_an_abstract_address_while_the_node_waits_for_others() {
    let dir = tempfile::tempdir().unwrap();
    let name = dir.path().to_str().unwrap();
    let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap();
    systemd.set_read_timeout(Some(DEADLINE)).unwrap();
    let ports = [(); 2].map(|()| ReservedPort::any().unwrap());
    let [own, absent] = ports.each_ref().map(ReservedPort::address);
    let mut node = std::process::Command::new(strata_tests::strata_binary())
        .args(["node", "--id", "1", "--addr", &own, "--initial-cluster"])
        .args([&format!("1={own},2={absent}"), "--data-dir"])
        .arg(dir.path().join("data"))
        .env("NOTIFY_SOCKET", format!("@{name}"))
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let mut message = [0; 64];
    let length = systemd.recv(&mut message);
    node.kill().unwrap();
    node.wait().unwrap();
    assert_eq!(&message[..length.unwrap()], b"READY=1\n");
}

#[tokio::test]
async fn node_serves_although_systemd_cannot_be_notified() {
    let dir = tempfile::tempdir().unwrap();
    let absent = dir.path().join("notify");
    one_node_with(&[("NOTIFY_SOCKET", absent.to_str().unwrap())]).await;
}
