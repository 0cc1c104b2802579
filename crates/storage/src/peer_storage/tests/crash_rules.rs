//! Tests of the state after a crash, and of how startup handles it.

use super::*;

/// Rule `apply-after-sync`: an entry is applied only after it is synced locally. An applied index
/// above the persisted index violates this invariant and stops the process.
#[test]
#[should_panic(expected = "applied 6 is above persisted 5")]
fn crash_rule_panics_if_an_entry_is_applied_before_it_is_synced() {
    let (_, mut storage) = three_four_five();
    let mut batch = WriteBatch::new();
    storage.append(
        1,
        &entries(&[(6, 5)]),
        Some(&hard_state(5, 0, 6)),
        &mut batch,
    );
    storage.set_apply_state(apply_state((3, 3), (5, 5)));
    storage.set_apply_state(apply_state((3, 3), (6, 5)));
}

/// Rule `apply-after-sync`: entries are synced to the log first, and then applied without a sync. A
/// power cut may lose any number of unsynced writes in either engine. The startup check must still
/// pass, and no synced entry may be lost.
#[test]
fn crash_rule_synced_and_applied_entries_survive_power_cuts() {
    for seed in 0..300 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (engines, mut storage) = three_four_five();
        let mut persisted = 5;
        let mut writing: VecDeque<(u64, WriteBatch)> = VecDeque::new();
        for number in 1..40 {
            match rng.random_range(0..3) {
                0 => {
                    let mut batch = WriteBatch::new();
                    let next = storage.last().index + 1;
                    storage.append(number, &entries(&[(next, 5)]), None, &mut batch);
                    writing.push_back((number, batch));
                }
                1 => {
                    if let Some((number, batch)) = writing.pop_front() {
                        engines.raft.write(&batch, Durability::Synced).unwrap();
                        storage.on_persisted(number, 0);
                        persisted = storage.persisted_index();
                    }
                }
                _ => {
                    let applied = rng.random_range(storage.applied_index()..=persisted);
                    if applied < 4 {
                        continue;
                    }
                    let term = storage.term(applied).unwrap();
                    let state = apply_state((3, 3), (applied, term));
                    let mut kv = WriteBatch::new();
                    write_apply_state(&mut kv, REGION, &state);
                    engines.kv.write(&kv, Durability::Unsynced).unwrap();
                    storage.set_apply_state(state);
                }
            }
        }
        // Batches that were being written during the crash may or may not survive.
        for (_, batch) in &writing {
            engines.raft.write(batch, Durability::Unsynced).unwrap();
        }
        let after = Engines::new(engines.kv.crash(&mut rng), engines.raft.crash(&mut rng));
        let again = load(&after).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(again.last().index >= persisted, "seed {seed}");
        assert!(again.applied_index() <= again.last().index);
    }
}

/// Rule `vote-read-first`: a replica reads its region's stored hard state and log before it does
/// anything else. This also applies to a replica that is created by a Raft message and has no
/// record in the data engine.
#[test]
fn crash_rule_hard_state_is_kept_after_a_power_cut() {
    let engines = MemEngine::new_pair();
    let unknown = Region {
        id: REGION,
        ..Region::default()
    };
    let open =
        |engines: &Engines<MemEngine>| PeerStorage::open(engines, unknown.clone(), PEER).unwrap();
    let mut storage = open(&engines);
    assert!(!storage.is_initialized());
    assert_eq!(storage.hard_state(), &HardState::default());
    // The replica votes in term 8 and syncs the vote. Then the power fails.
    append(&mut storage, 1, &[], Some(hard_state(8, 3, 0)));
    let engines = Engines::new(engines.kv.crash_keeping(0), engines.raft.crash_keeping(0));
    let storage = open(&engines);
    assert_eq!(storage.hard_state(), &hard_state(8, 3, 0));
    assert_eq!(storage.initial_state().unwrap().hard_state.vote, 3);

    // A replica with a log also recovers its term, vote and entries.
    let (engines, mut storage) = three_four_five();
    append(&mut storage, 1, &[(6, 9)], Some(hard_state(9, 2, 4)));
    let engines = Engines::new(engines.kv.crash_keeping(0), engines.raft.crash_keeping(0));
    let storage = load(&engines).unwrap();
    assert_eq!(storage.hard_state(), &hard_state(9, 2, 4));
    assert_eq!(
        ids(&storage.entries(4, 7, u64::MAX).unwrap()),
        [(4, 4), (5, 5), (6, 9)]
    );
}

fn start_fault(engines: &Engines<MemEngine>) -> StartCheckError {
    match load(engines) {
        Err(Error::StartCheck { region_id, cause }) => {
            assert_eq!(region_id, REGION);
            cause
        }
        other => panic!("expected a start check error, got {other:?}"),
    }
}

/// Rule `start-check`: opening fails for each kind of missing state, and the error names the region
/// and indexes.
#[test]
fn crash_rule_start_check_refuses_inconsistent_state() {
    let check = |apply: RaftApplyState, last: u64, hard: HardState, log: &[(u64, u64)]| {
        let engines = MemEngine::new_pair();
        write_kv(&engines, &apply);
        write_raft(&engines, last, hard, log);
        start_fault(&engines)
    };
    let hard = hard_state(5, 0, 3);
    let log = &[(4, 4), (5, 5)];
    assert_eq!(
        check(apply_state((3, 3), (6, 5)), 5, hard, log),
        StartCheckError::AppliedAboveLast {
            applied: 6,
            last: 5
        }
    );
    assert_eq!(
        check(apply_state((5, 5), (4, 4)), 5, hard, log),
        StartCheckError::TruncatedAboveApplied {
            truncated: 5,
            applied: 4
        }
    );
    assert_eq!(
        check(apply_state((3, 3), (3, 3)), 5, hard_state(5, 0, 6), log),
        StartCheckError::CommitAboveLast { commit: 6, last: 5 }
    );
    let missing = |index| StartCheckError::MissingEntry {
        index,
        truncated: 3,
        last: 6,
    };
    let start = apply_state((3, 3), (3, 3));
    assert_eq!(check(start, 6, hard, &[(5, 5), (6, 5)]), missing(4));
    assert_eq!(check(start, 6, hard, &[(4, 4), (6, 5)]), missing(5));
    assert_eq!(check(start, 6, hard, &[(4, 4), (5, 5)]), missing(6));
    assert_eq!(
        check(start, 4, hard, log),
        StartCheckError::EntryAfterLast { index: 5, last: 4 }
    );
    assert_eq!(
        check(apply_state((3, 3), (4, 5)), 5, hard, log),
        StartCheckError::TermMismatch {
            index: 4,
            found: 4,
            expected: 5
        }
    );
    assert_eq!(
        check(start, 5, hard_state(4, 0, 3), log),
        StartCheckError::TermBehindLog {
            term: 4,
            last_term: 5
        }
    );
}

/// A split writes the new region's records only to the data engine. The region must open in two
/// cases: if the Raft engine has no state for it, and if the Raft engine has only a vote that was
/// cast before the split was applied.
#[test]
fn crash_rule_new_split_region_opens_if_its_raft_state_is_missing_or_has_only_a_vote() {
    let part = Region {
        id: crate::bootstrap::FIRST_ALLOCATED_ID,
        ..region()
    };
    let open = |raft: Option<RaftLocalState>, applied: RaftApplyState| {
        let engines = MemEngine::new_pair();
        let mut kv = WriteBatch::new();
        write_apply_state(&mut kv, part.id, &applied);
        engines.kv.write(&kv, Durability::Synced).unwrap();
        if let Some(state) = raft {
            let mut batch = WriteBatch::new();
            write_raft_state(&mut batch, part.id, &state);
            engines.raft.write(&batch, Durability::Synced).unwrap();
        }
        PeerStorage::open(&engines, part.clone(), PEER)
    };
    let first = crate::bootstrap::first_apply_state(77);
    let silent = open(None, first).unwrap();
    assert_eq!(silent.raft_state(), crate::bootstrap::first_raft_state());
    assert_eq!(silent.last(), EntryId { term: 5, index: 5 });
    let voted = |term, vote| RaftLocalState {
        hard_state: Some(hard_state(term, vote, 0)),
        last_index: 0,
    };
    let voter = open(Some(voted(9, 71)), first).unwrap();
    assert_eq!(*voter.hard_state(), hard_state(9, 71, 5));
    assert_eq!(voter.last().index, 5);
    let later = RaftApplyState {
        applied_index: 6,
        ..first
    };
    let cause = open(None, later).unwrap_err();
    let missing = StartCheckError::MissingRaftState { applied: 6 };
    assert!(matches!(cause, Error::StartCheck { cause, .. } if cause == missing));
}

#[test]
fn crash_rule_start_check_detects_a_lost_engine() {
    let engines = MemEngine::new_pair();
    write_kv(&engines, &apply_state((3, 3), (5, 5)));
    assert_eq!(
        start_fault(&engines),
        StartCheckError::MissingRaftState { applied: 5 }
    );
    let engines = MemEngine::new_pair();
    write_raft(&engines, 5, hard_state(5, 0, 3), &[(4, 4), (5, 5)]);
    let error = PeerStorage::open(&engines, region(), PEER).unwrap_err();
    let cause = StartCheckError::MissingApplyState { last: 5 };
    assert_eq!(
        error,
        Error::StartCheck {
            region_id: REGION,
            cause
        }
    );
    assert_eq!(
        error.to_string(),
        "region 7: start check failed: apply state is missing, last index is 5; \
         treat the node as lost (docs/operating.md)"
    );
    assert!(error.is_fatal());
}

#[test]
fn crash_rule_start_check_raises_the_commit_index_to_the_applied_index() {
    let engines = MemEngine::new_pair();
    write_kv(&engines, &apply_state((3, 3), (5, 5)));
    write_raft(&engines, 5, hard_state(5, 0, 3), &[(4, 4), (5, 5)]);
    assert_eq!(load(&engines).unwrap().hard_state().commit, 5);
}

/// Rule `failed-write-ends-the-process`: after a failed sync, all writes fail with a fatal error.
/// After a restart, the batch is either completely present or absent.
#[test]
fn crash_rule_failed_sync_blocks_further_writes() {
    let (engines, mut storage) = three_four_five();
    engines.raft.fail_next(Fault::Sync);
    let mut batch = WriteBatch::new();
    storage.append(
        1,
        &entries(&[(6, 5)]),
        Some(&hard_state(6, 2, 3)),
        &mut batch,
    );
    let first = engines.raft.write(&batch, Durability::Synced).unwrap_err();
    assert!(matches!(first, EngineError::WriteFailed { .. }));
    assert!(first.is_fatal());
    for durability in [Durability::Synced, Durability::Unsynced] {
        let again = engines.raft.write(&batch, durability).unwrap_err();
        assert!(matches!(again, EngineError::Poisoned { .. }), "{again}");
        assert!(again.is_fatal());
    }
    assert!(engines.raft.make_durable().unwrap_err().is_fatal());
    assert_eq!(
        storage.persisted_index(),
        5,
        "nothing was reported as synced"
    );
    for kept in [0, 1] {
        let (engines, mut storage) = three_four_five();
        engines.raft.fail_next(Fault::Sync);
        let mut batch = WriteBatch::new();
        storage.append(1, &entries(&[(6, 5)]), None, &mut batch);
        engines.raft.write(&batch, Durability::Synced).unwrap_err();
        let raft = engines.raft.crash_keeping(kept);
        let after = load(&Engines::new(engines.kv.kill(), raft)).unwrap();
        assert_eq!(after.last().index, 5 + kept as u64);
    }
}

/// A flipped bit in any state record is detected, and the error names the record and key.
#[test]
fn bad_input_flipped_bit_in_state_record_is_detected() {
    let kv_records = [
        (RecordKind::RegionLocalState, keys::region_state(REGION)),
        (RecordKind::RaftApplyState, keys::apply_state(REGION)),
    ];
    let raft_record = (RecordKind::RaftLocalState, keys::raft_state(REGION));
    let flip = |engine: &MemEngine, cf: Cf, key: &[u8], bit: usize| {
        let mut value = engine.get(cf, key).unwrap().unwrap().to_vec();
        value[bit / 8] ^= 1 << (bit % 8);
        let mut batch = WriteBatch::new();
        batch.put(cf, key.to_vec(), value);
        engine.write(&batch, Durability::Synced).unwrap();
    };
    let check = |engines: &Engines<MemEngine>, expected: RecordKind, expected_key: &[u8]| {
        let error = load(engines).unwrap_err();
        assert!(error.is_fatal());
        let Error::CorruptRecord { kind, key, cause } = &error else {
            panic!("expected a corrupt record, got {error}");
        };
        assert_eq!((*kind, key), (expected, &hex::encode(expected_key)));
        assert!(matches!(cause, RecordError::Checksum { .. }));
    };
    for (kind, key) in kv_records {
        for bit in [0, 9, 33] {
            let (engines, _) = three_four_five();
            flip(&engines.kv, Cf::Raft, &key, bit);
            check(&engines, kind, &key);
        }
    }
    for bit in [0, 9, 33] {
        let (engines, _) = three_four_five();
        flip(&engines.raft, Cf::RaftLog, &raft_record.1, bit);
        check(&engines, raft_record.0, &raft_record.1);
    }
}
