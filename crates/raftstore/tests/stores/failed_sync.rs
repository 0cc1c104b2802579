//! Rule `failed-write-ends-the-process`: a failed sync or a violated invariant terminates the
//! process and is never retried.
//!
//! Each test reruns itself in a child process, in which the Raft engine fails or a shard panics.
//! The child must exit before it acknowledges another request.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_raftstore::{
    Dependencies, Notice, ReportSink, Request, RequestBody, RequestHeader, Store, StoreHandle,
    StoreOptions, SystemStateMachine, SystemView, SystemViewError, SystemWrites, Transport,
};
use strata_storage::bootstrap::{ClusterSpec, write_bootstrap};
use strata_storage::snapshot::{MemFiles, SnapshotManager};
use strata_storage::{Fault, MemEngine};

const CHILD: &str = "STRATA_TEST_CHILD_OF_FAILED_SYNC";
/// When set, the next region report panics, which simulates a panic in a Raft shard.
static PANICS: AtomicBool = AtomicBool::new(false);

struct Nothing;

impl Transport for Nothing {
    fn send(&self, _: u64, _: Vec<RaftMessage>) {}

    fn send_snapshot(&self, _: u64, message: RaftMessage) {
        panic!("region {}: a snapshot is sent", message.region_id);
    }
}

impl ReportSink for Nothing {
    fn report(&self, _: Vec<RegionHeartbeatRequest>) {
        assert!(!PANICS.load(Ordering::SeqCst), "injected by the test");
    }

    fn request_split(&self, _: strata_raftstore::SplitProposal) {}
}

impl SystemStateMachine for Nothing {
    fn apply(
        &self,
        _: &dyn SystemView,
        _: &[u8],
        _: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        Ok(Bytes::new())
    }
}

fn child(fail: impl FnOnce(&MemEngine, &StoreHandle)) {
    let spec = ClusterSpec::new(&[1], "failed sync", 6, 1).unwrap();
    let engines = MemEngine::new_pair();
    write_bootstrap(&engines, &spec.ident(1, 1), &spec.layout()).unwrap();
    let snapshots = SnapshotManager::open(MemFiles::new(), u64::MAX).unwrap();
    let nothing = Arc::new(Nothing);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_time()
        .build()
        .unwrap();
    let dependencies = Dependencies {
        transport: nothing.clone(),
        reports: nothing.clone(),
        system: nothing,
        logger: slog::Logger::root(slog::Discard, slog::o!()),
        runtime: runtime.handle().clone(),
    };
    let store = Store::start(
        1,
        StoreOptions::default(),
        engines.clone(),
        snapshots,
        dependencies,
    )
    .unwrap();
    let handle = store.handle();
    let (sender, receiver) = std::sync::mpsc::channel();
    let ask = |request: &'static [u8]| {
        let deadline = handle.now() + Duration::from_secs(60);
        let header = RequestHeader {
            region_id: 1,
            deadline,
            ..RequestHeader::default()
        };
        let body = RequestBody::SystemWrite(Bytes::from_static(request));
        let sender = sender.clone();
        let reply = Box::new(move |result| drop(sender.send(result)));
        handle.execute(Request { header, body }, reply).detach();
        receiver.recv_timeout(Duration::from_secs(90)).unwrap()
    };
    while ask(b"before").is_err() {}
    println!("serving");
    fail(&engines.raft, &handle);
    let result = ask(b"after");
    println!("responded {result:?}");
}

/// Runs the named test in a child process, which must exit at the injected failure.
fn assert_child_exits(name: &str) {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--test-threads", "1"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("serving"), "the child never served: {text}");
    assert!(!text.contains("responded"), "the child continued: {text}");
    assert!(!output.status.success(), "the child exited successfully");
}

fn is_child() -> bool {
    std::env::var_os(CHILD).is_some()
}

#[test]
fn crash_rule_failed_sync_ends_the_process() {
    if is_child() {
        return child(|raft, _| raft.fail_next(Fault::Sync));
    }
    assert_child_exits("failed_sync::crash_rule_failed_sync_ends_the_process");
}

#[test]
fn crash_rule_panic_of_a_shard_ends_the_process() {
    if is_child() {
        return child(|_, handle| {
            PANICS.store(true, Ordering::SeqCst);
            handle.notify(Notice::ReportAll);
            // Block until the panic has ended the process, so that no further request is sent. The
            // timeout only prevents a hang.
            let (_open, never) = std::sync::mpsc::channel::<()>();
            assert!(never.recv_timeout(Duration::from_secs(60)).is_err());
        });
    }
    assert_child_exits("failed_sync::crash_rule_panic_of_a_shard_ends_the_process");
}
