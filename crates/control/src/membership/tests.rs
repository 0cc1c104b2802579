//! Tests of membership that need no running store. The simulator tests whole clusters.

mod floor;
mod witness;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::{ClusterDecisions, RunRecord, StoreHello, StoreList, StoreRecord};
use strata_raftstore::{FLOOR_LEVEL, KNOWN_LEVEL};
use strata_scheduler::{REMOVED_STORES_MAX, set_level};
use strata_storage::bootstrap::{ClusterSpec, read_ident, write_bootstrap};
use strata_storage::{Engines, Fault, MemEngine, ReadView, WriteBatch};

use super::decisions::{Standing, contradict, standing};
use super::*;
use crate::old_words;
use strata_proto::stratapb::StoreReply;

static NEXT_BOOT: AtomicU64 = AtomicU64::new(1);

/// Creates the data directory of a bootstrapped store. `store_id` is 1, 2 or 3.
fn directory(store_id: u64, incarnation: u64) -> Engines<MemEngine> {
    let spec = ClusterSpec::new(&[1, 2, 3], "test", 6, 3).unwrap();
    let engines = MemEngine::new_pair();
    write_bootstrap(&engines, &spec.ident(store_id, incarnation), &[]).unwrap();
    mark_new_cluster(&engines).unwrap();
    engines
}

fn try_start(engines: &Engines<MemEngine>, level: u64) -> Result<Cluster, String> {
    let ident = read_ident(engines).unwrap().unwrap();
    let address = |id: u64| (id, format!("{id}:1"));
    let mut store = Store {
        address: address(ident.store_id).1,
        ..Store::default()
    };
    set_level(&mut store, level);
    let process = Process {
        store,
        election_timeout: Duration::from_millis(400),
        boot: NEXT_BOOT.fetch_add(1, Ordering::Relaxed),
        vouched: Vec::new(),
    };
    let addresses = BTreeMap::from([1, 2, 3].map(address));
    Cluster::load(ident, process, addresses, Box::new(engines.clone()))
}

fn start(engines: &Engines<MemEngine>) -> Cluster {
    try_start(engines, KNOWN_LEVEL).unwrap()
}

/// Starts a new store whose incarnation is ten times its ID.
fn store(store_id: u64) -> Cluster {
    start(&directory(store_id, store_id * 10))
}

fn connect(from: &Cluster, to: &Cluster) -> Result<(), HandshakeError> {
    let reply = to.on_hello(&from.hello(to.store_id, 0), &[], 0);
    from.open_link(to.store_id, &to.process.store.address, &reply, &[])
}

fn decided(level: u64, left_out: &[u64]) -> ClusterDecisions {
    ClusterDecisions {
        level,
        left_out: left_out.to_vec(),
        in_use: level,
        ..ClusterDecisions::default()
    }
}

/// Returns the decisions of a new cluster. Its store list contains the given stores and
/// incarnations.
fn listed(version: u64, client_id: u64, stores: &[(u64, u64, NodeState)]) -> ClusterDecisions {
    let record = |&(id, incarnation, state): &(u64, u64, NodeState)| StoreRecord {
        store: Some(Store {
            id,
            node_state: state.into(),
            ..Store::default()
        }),
        incarnation,
        ..StoreRecord::default()
    };
    ClusterDecisions {
        is_new_cluster: true,
        stores: Some(StoreList {
            version,
            client_cluster_id: client_id,
            records: stores.iter().map(record).collect(),
            ..StoreList::default()
        }),
        ..ClusterDecisions::default()
    }
}

const FIRST: [(u64, u64, NodeState); 1] = [(1, 10, NodeState::Serving)];

#[test]
fn admission_needs_a_response_from_every_other_store_and_survives_a_restart() {
    let engines = directory(1, 10);
    let (one, two, three) = (start(&engines), store(2), store(3));
    connect(&two, &one).unwrap();
    connect(&one, &three).unwrap();
    connect(&one, &three).unwrap();
    assert!(!one.is_admitted() && one.awaited().unwrap().contains("stores [2]"));
    assert!(!start(&engines).is_admitted());
    connect(&one, &two).unwrap();
    assert_eq!((one.is_admitted(), one.awaited()), (true, None));
    assert!(start(&engines).is_admitted());
}

/// Wraps engines so that the first attempt to record the admission fails.
struct FailsOnce(Engines<MemEngine>, AtomicBool);

impl Records for FailsOnce {
    fn view(&self) -> &dyn ReadView {
        self.0.view()
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), String> {
        self.0.write(batch)
    }

    fn upgrade_format(&self) -> Result<(), String> {
        self.0.upgrade_format()
    }

    fn read_runs(&self) -> Result<RunRecord, String> {
        self.0.read_runs()
    }

    fn write_runs(&self, runs: &RunRecord) -> Result<(), String> {
        self.0.write_runs(runs)
    }

    fn mark_admitted(&self) -> Result<(), String> {
        match self.1.swap(true, Ordering::Relaxed) {
            true => self.0.mark_admitted(),
            false => Err("disk full".to_owned()),
        }
    }
}

#[test]
fn store_is_not_admitted_until_persisting_succeeds() {
    let engines = directory(1, 10);
    let one = Cluster {
        records: Box::new(FailsOnce(engines.clone(), AtomicBool::new(false))),
        ..start(&engines)
    };
    connect(&one, &store(2)).unwrap();
    let error = connect(&one, &store(3)).unwrap_err();
    assert!(matches!(error, HandshakeError::NotPersisted(_)), "{error}");
    assert!(!one.is_admitted());
    connect(&one, &store(3)).unwrap();
    assert!(one.is_admitted());
}

#[test]
fn cause_of_a_refusal_is_read_from_its_words_only_if_it_has_no_code() {
    for (sent, read) in [
        (None, Cause::Emptied(1)),
        (Some(Cause::Other(0)), Cause::Other(0)),
    ] {
        let one = store(1);
        connect(&one, &store(3)).unwrap();
        let reply = StoreReply {
            refusal: "store 1 lost its data directory".to_owned(),
            cause: sent,
            ..StoreReply::default()
        };
        let error = one.check_reply(2, &reply, &[]).unwrap_err();
        assert!(matches!(error, HandshakeError::Rejected(it) if it.cause == read));
        assert_eq!(one.is_rejected(), sent.is_none());
    }
}

#[test]
fn only_the_first_incarnation_of_a_store_is_accepted_even_after_a_restart() {
    let engines = directory(1, 10);
    connect(&store(2), &start(&engines)).unwrap();
    let (one, wiped) = (start(&engines), start(&directory(2, 21)));
    for refused in [connect(&wiped, &one), connect(&one, &wiped)] {
        let reason = refused.unwrap_err().to_string();
        assert!(reason.contains("on its original directory"), "{reason}");
    }
    assert!(!one.may_call(2));
    connect(&one, &store(2)).unwrap();
    assert!(one.may_call(2));
}

#[test]
fn handshake_is_refused_if_the_incarnation_cannot_be_persisted() {
    let engines = directory(1, 10);
    write_decisions(&engines, &decided(FLOOR_LEVEL, &[])).unwrap();
    let one = start(&engines);
    engines.kv.fail_next(Fault::Write);
    let reason = connect(&store(2), &one).unwrap_err().to_string();
    assert!(reason.contains("cannot record the incarnation"), "{reason}");
    assert!(one.incarnations.lock().is_empty());
}

#[test]
fn bad_input_handshake_is_refused_if_its_cluster_id_store_id_or_level_is_wrong() {
    let (one, two) = (store(1), store(2));
    let refusal = |change: &dyn Fn(&mut StoreHello)| {
        let mut hello = two.hello(1, 0);
        change(&mut hello);
        let StoreReply { refusal, cause, .. } = one.on_hello(&hello, &[], 0);
        // A node of release 0.8.0 must find the same cause in the words.
        assert_eq!(
            cause,
            (!refusal.is_empty()).then(|| old_words::cause(&refusal))
        );
        refusal
    };
    assert!(refusal(&|h| h.cluster_id = 8).contains("--cluster-token"));
    assert!(refusal(&|h| h.to_store_id = 3).contains("--initial-cluster"));
    assert!(refusal(&|h| h.store_id = 1).contains("not a peer"));
    assert!(refusal(&|h| h.store_id = 5).contains("not a peer"));
    assert!(refusal(&|h| h.level = FLOOR_LEVEL - 1).contains("level 15"));
    one.merge(&decided(KNOWN_LEVEL, &[3])).unwrap();
    assert_eq!(refusal(&|_| ()), "");
    assert!(refusal(&|h| h.level = 0).contains("level 0"));
    assert!(refusal(&|h| h.store_id = 3).contains("store forget"));
}

/// Election timeouts must match, because a leader's lease relies on how long the other stores
/// refuse to vote.
#[test]
fn bad_input_store_with_another_election_timeout_is_refused() {
    let (one, two) = (store(1), store(2));
    for election_timeout_us in [0, 200_000, 399_999, 400_001, u64::MAX] {
        let hello = StoreHello {
            election_timeout_us,
            ..two.hello(1, 0)
        };
        let line = one.on_hello(&hello, &[], 0).refusal;
        assert!(line.contains("raft.election-ticks"), "{line}");
        assert_eq!(line.lines().count(), 1, "{line}");
    }
}

#[test]
fn only_other_members_can_update_their_address() {
    let one = store(1);
    for id in [1, 2, 4] {
        one.accept_process(id, "moved:1", 0);
    }
    let addresses = Vec::from_iter(one.addresses().into_values());
    assert_eq!(addresses, ["1:1", "moved:1", "3:1"]);
}

#[test]
fn store_returns_to_the_listed_address_if_a_learned_one_fails() {
    let (one, two) = (store(1), store(2));
    one.accept_process(2, "gone:1", 0);
    one.book.hint(2, "hint:1");
    let attempts = [(); 3].map(|()| one.next_address(2).unwrap());
    assert_eq!(attempts, ["gone:1", "hint:1", "2:1"]);
    assert_eq!(one.address(2).unwrap(), "gone:1");
    let reply = two.on_hello(&one.hello(2, 0), &[], 0);
    one.open_link(2, "2:1", &reply, &[]).unwrap();
    assert_eq!(one.address(2).unwrap(), "2:1");
}

#[test]
fn address_book_drops_removed_stores_except_the_local_store() {
    let one = store(1);
    one.merge(&decided(1, &[1, 3])).unwrap();
    assert_eq!(one.others(), [2]);
    assert!(one.is_removed() && one.is_member(1) && !one.is_member(3));
}

#[test]
fn bad_input_impossible_decisions_are_rejected() {
    let one = store(1);
    one.merge(&decided(1, &[])).unwrap();
    let many: Vec<u64> = (10..=10 + REMOVED_STORES_MAX as u64).collect();
    for wrong in [decided(KNOWN_LEVEL + 1, &[]), decided(1, &many)] {
        one.merge(&wrong).unwrap_err();
        assert_eq!(*one.decisions(), decided(1, &[]));
    }
}

#[test]
fn decisions_are_persisted_and_never_reverted() {
    let engines = directory(1, 10);
    let one = start(&engines);
    for (remote, known) in [
        (decided(0, &[4]), decided(0, &[4])),
        (decided(1, &[3]), decided(1, &[3, 4])),
        (decided(0, &[4]), decided(1, &[3, 4])),
    ] {
        one.merge(&remote).unwrap();
        assert_eq!(*one.decisions(), known);
        assert_eq!(*start(&engines).decisions(), known);
    }
    // Decisions that are already known need no write.
    engines.kv.fail_next(Fault::Write);
    one.merge(&decided(1, &[3])).unwrap();
}

#[test]
fn store_does_not_start_if_its_binary_is_too_old_for_the_persisted_level() {
    let engines = directory(1, 10);
    start(&engines).merge(&decided(3, &[])).unwrap();
    assert!(try_start(&engines, 3).is_ok());
    let refusal = try_start(&engines, 2).err().unwrap();
    assert!(refusal.contains("newer version"), "{refusal}");
}

#[test]
fn decisions_have_no_effect_if_persisting_fails() {
    let engines = directory(1, 10);
    let one = start(&engines);
    engines.kv.fail_next(Fault::Sync);
    let remote = ClusterDecisions {
        stores: listed(1, 4711, &FIRST).stores,
        ..decided(1, &[2])
    };
    one.merge(&remote).unwrap_err();
    assert_eq!((one.decisions().level, one.client_cluster_id()), (0, 0));
    assert!(one.is_member(2));
}

#[test]
fn store_list_with_another_cluster_id_is_refused() {
    let one = store(1);
    one.merge(&listed(1, 4711, &FIRST)).unwrap();
    for other in [0, 5] {
        one.merge(&listed(2, other, &FIRST)).unwrap_err();
    }
    assert_eq!(one.client_cluster_id(), 4711);
    assert_eq!(*one.decisions(), listed(1, 4711, &FIRST));
}

#[test]
fn hashed_cluster_id_is_used_after_contact_with_an_older_version() {
    let (one, new) = (store(1), store(2).decisions());
    one.merge(&new).unwrap();
    assert_eq!(one.client_cluster_id(), 0);
    for remote in [&ClusterDecisions::default(), &new] {
        one.merge(remote).unwrap();
        assert_eq!(one.client_cluster_id(), one.cluster_id);
        assert!(!one.decisions().is_new_cluster);
    }
}

#[test]
fn data_dir_is_superseded_only_if_another_dir_has_served_under_its_store_id() {
    use NodeState::{Preparing, Serving};
    let list = listed(
        1,
        0,
        &[(1, 10, Serving), (2, 0, Serving), (4, 40, Preparing)],
    );
    assert_eq!(standing(&list, 1, 10), Standing::Listed);
    assert_eq!(standing(&list, 1, 11), Standing::Superseded);
    assert_eq!(standing(&list, 2, 21), Standing::Listed, "none recorded");
    assert_eq!(standing(&list, 3, 30), Standing::Unlisted);
    assert_eq!(
        standing(&list, 4, 41),
        Standing::Unlisted,
        "a repeated join"
    );
    assert!(contradict(&list, &listed(2, 0, &[(1, 11, Serving)])));
    assert!(!contradict(&list, &listed(2, 0, &[(4, 41, Serving)])));
}
