//! Tests of fetching entries on another thread while the log changes.

use super::*;

const FOLLOWER: u64 = 72;

/// Makes the same request twice, for the entries starting at `low`. Checks that only one fetch is
/// created.
fn request(storage: &mut PeerStorage<MemEngine>, low: u64) -> LogFetch {
    assert!(!storage.prefetch(FOLLOWER, low, 1) && !storage.prefetch(FOLLOWER, low, 1));
    let mut requests = Vec::new();
    storage.take_fetches(&mut requests);
    assert_eq!(requests.len(), 1);
    requests[0]
}

#[test]
fn fetched_entries_stay_in_memory_until_take_fetches_is_called() {
    let (engines, mut storage) = three_four_five();
    let fetched = request(&mut storage, 5).run(&engines.raft, || ());
    storage.on_fetched(fetched).unwrap();
    engines.raft.fail_next(Fault::Read);
    assert!(storage.prefetch(FOLLOWER, 5, 1));
    assert_eq!(ids(&storage.entries(5, 6, 0).unwrap()), [(5, 5)]);
    assert_eq!(storage.term(4), Ok(4));
    storage.take_fetches(&mut Vec::new());
    let failed = request(&mut storage, 5).run(&engines.raft, || ());
    assert!(storage.on_fetched(failed).is_err());
}

#[test]
fn fetch_reports_its_progress_after_each_entry() {
    let (engines, mut storage) = three_four_five();
    let reports = std::cell::Cell::new(0);
    request(&mut storage, 4).run(&engines.raft, || reports.update(|count| count + 1));
    assert_eq!(reports.get(), 3, "entries 4 and 5, and the one before them");
}

#[test]
fn entries_that_were_replaced_during_their_fetch_are_dropped() {
    let (engines, mut storage) = three_four_five();
    let fetched = request(&mut storage, 4).run(&engines.raft, || ());
    append(&mut storage, 1, &[(5, 6)], Some(hard_state(6, 0, 3)));
    storage.cache.clear();
    storage.on_fetched(fetched).unwrap();
    assert_eq!(
        ids(&storage.entries(4, 6, u64::MAX).unwrap()),
        [(4, 4), (5, 6)]
    );
}

#[test]
fn fetch_of_a_missing_entry_fails_unless_the_entry_was_compacted() {
    let (engines, mut storage) = three_four_five();
    let mut batch = WriteBatch::new();
    batch.delete(Cf::RaftLog, keys::raft_log(REGION, 4));
    engines.raft.write(&batch, Durability::Synced).unwrap();
    let fetched = request(&mut storage, 4).run(&engines.raft, || ());
    assert!(storage.on_fetched(fetched).is_err());
    let fetched = request(&mut storage, 4).run(&engines.raft, || ());
    storage.set_apply_state(apply_state((4, 4), (4, 4)));
    assert_eq!(storage.on_fetched(fetched), Ok(()));
}
