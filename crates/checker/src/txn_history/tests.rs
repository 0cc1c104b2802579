//! Hand-written histories. Each checker must accept the histories that snapshot isolation allows,
//! and report the right kind of anomaly for the others.

use super::*;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn at(ms: u64) -> (Duration, Duration) {
    (Duration::from_millis(ms), Duration::from_millis(ms))
}

/// Builds a transaction. In these tests, a call that obtains timestamp `t` returns at time `t`.
fn txn(start_ts: u64) -> TxnRecord {
    TxnRecord {
        start_ts,
        begin: Some(at(start_ts)),
        ..TxnRecord::default()
    }
}

/// Builds the value of a list to which each of the given transactions has appended once.
/// `positions` holds their indexes in the history. Returns `None` for an empty list.
fn list(positions: &[usize]) -> Option<Bytes> {
    let append = |list: Option<Bytes>, position: &usize| Some(appended(list.as_ref(), *position));
    positions.iter().fold(None, append)
}

impl TxnRecord {
    fn read_value(mut self, key: &str, value: Option<Bytes>) -> Self {
        self.reads.push(Read {
            key: bytes(key),
            lock_ts: None,
            value,
        });
        self
    }

    fn read(self, key: &str, value: Option<&str>) -> Self {
        self.read_value(key, value.map(bytes))
    }

    fn sees(self, key: &str, positions: &[usize]) -> Self {
        self.read_value(key, list(positions))
    }

    fn write(mut self, key: &str, change: Change) -> Self {
        let write = Write {
            change,
            since_ts: Some(self.start_ts),
            is_insert: false,
        };
        self.writes.insert(bytes(key), write);
        self
    }

    fn put(self, key: &str, value: &str) -> Self {
        self.write(key, Change::Put(bytes(value)))
    }

    fn leaves(self, key: &str, positions: &[usize]) -> Self {
        self.write(key, Change::Put(list(positions).expect("not empty")))
    }

    /// Records that the key was locked at `ts`, and that the last read was made under that lock.
    fn locked_at(mut self, key: &str, ts: u64) -> Self {
        self.is_pessimistic = true;
        self.reads.last_mut().expect("a read").lock_ts = Some(ts);
        self.writes.get_mut(&bytes(key)).expect("a write").since_ts = Some(ts);
        self
    }

    fn committed(mut self, ts: u64) -> Self {
        (self.outcome, self.commit) = (Outcome::Committed(ts), Some(at(ts)));
        self
    }
}

/// Builds a history, including the commit records of its committed transactions.
fn history<const N: usize>(transactions: [TxnRecord; N]) -> TxnHistory {
    infer_commits(transactions.into())
}

#[track_caller]
fn assert_finds(result: Result<(), Anomaly>, words: &str) {
    let text = result.expect_err("an anomaly").to_string();
    assert!(text.contains(words), "{text}");
}

#[test]
fn read_must_see_the_last_commit_at_or_before_its_timestamp() {
    let with_read = |ts, value| {
        check_timestamps(&history([
            txn(10).put("a", "1").committed(20),
            txn(30).write("a", Change::Lock).committed(40),
            txn(50).write("a", Change::Delete).committed(60),
            txn(55).put("a", "aborted"),
            txn(ts).read("a", value),
        ]))
    };
    for (ts, right) in [(19, None), (20, Some("1")), (59, Some("1")), (60, None)] {
        for value in [None, Some("1"), Some("aborted")] {
            match value == right {
                true => assert_eq!(with_read(ts, value), Ok(())),
                false => assert_finds(with_read(ts, value), "wrong read"),
            }
        }
    }
}

#[test]
fn writers_of_a_key_must_not_overlap() {
    let first = || txn(10).put("a", "1").committed(30);
    let second = || txn(20).read("a", None).put("a", "2").committed(40);
    assert_finds(check_timestamps(&history([first(), second()])), "conflict");
    let lock = txn(20).write("a", Change::Lock).committed(40);
    assert_finds(check_timestamps(&history([first(), lock])), "conflict");
    let early = second().locked_at("a", 29);
    assert_finds(check_timestamps(&history([first(), early])), "conflict");
    let late = txn(20).read("a", Some("1")).put("a", "2").committed(40);
    let late = late.locked_at("a", 30);
    assert_eq!(check_timestamps(&history([first(), late])), Ok(()));
}

#[test]
fn unlocked_write_conflicts_unless_it_commits_after_the_concurrent_write() {
    let unlocked = |commit_ts| {
        let mut txn = txn(20).put("a", "2").put("b", "2").committed(commit_ts);
        txn.writes.get_mut(&bytes("a")).expect("a write").since_ts = None;
        txn
    };
    let check = |key, commit_ts| {
        let other = txn(10).put(key, "1").committed(30);
        check_timestamps(&history([other, unlocked(commit_ts)]))
    };
    assert_eq!(check("a", 31), Ok(()));
    assert_finds(check("a", 30), "conflict");
    // If the unlocked write commits first, the other transaction's write to `a` conflicts with it.
    assert_finds(check("a", 29), "conflict");
    // Only the write to `a` is unlocked, so the two transactions still conflict on `b`.
    assert_finds(check("b", 31), "conflict");
    let stale = history([unlocked(31), txn(40).read("a", None)]);
    assert_finds(check_timestamps(&stale), "wrong read");
}

#[test]
fn insert_must_not_replace_a_value() {
    let mut insert = txn(30).put("a", "2").committed(40);
    insert.writes.values_mut().for_each(|w| w.is_insert = true);
    assert_eq!(check_timestamps(&history([insert.clone()])), Ok(()));
    let earlier = txn(10).put("a", "1").committed(20);
    assert_finds(check_timestamps(&history([earlier, insert])), "inserted");
}

#[test]
fn transaction_with_unknown_outcome_must_commit_atomically() {
    let with = |value, change: fn(&mut BTreeSet<CommitRecord>)| {
        let writer = txn(10).put("a", "1").put("b", "1").committed(20);
        let mut history = history([writer, txn(30).read("a", value)]);
        history.transactions[0].outcome = Outcome::Unknown;
        change(&mut history.commits);
        check_timestamps(&history)
    };
    assert_eq!(with(Some("1"), |_| {}), Ok(()));
    assert_eq!(with(None, BTreeSet::clear), Ok(()));
    assert_finds(with(None, |_| {}), "wrong read");
    assert_finds(with(Some("1"), BTreeSet::clear), "wrong read");
    let partial = with(Some("1"), |commits| drop(commits.pop_last()));
    assert_finds(partial, "has not committed key");
    let twice = with(Some("1"), |commits| {
        let mut record = commits.pop_last().expect("two records");
        record.commit_ts += 1;
        commits.insert(record);
    });
    assert_finds(twice, "wrong record");
}

#[test]
fn commit_records_must_match_the_reported_outcome() {
    let with = |change: fn(&mut TxnHistory)| {
        let mut history = history([txn(10).put("a", "1").committed(20)]);
        change(&mut history);
        check_timestamps(&history)
    };
    let aborted = with(|history| history.transactions[0].outcome = Outcome::Aborted);
    assert_finds(aborted, "is committed");
    let later = with(|history| history.transactions[0].outcome = Outcome::Committed(21));
    assert_finds(later, "wrong record");
    assert_finds(with(|history| history.commits.clear()), "has not committed");
    let nobody = with(|history| history.transactions.clear());
    assert_finds(nobody, "no transaction has written");
}

#[test]
fn timestamps_must_follow_real_time() {
    let began_at = |ms, start_ts| TxnRecord {
        begin: Some(at(ms)),
        ..txn(start_ts)
    };
    let first = || txn(10).put("a", "1").committed(20);
    let check = |second| check_timestamps(&history([first(), second]));
    assert_eq!(check(began_at(19, 15)), Ok(()));
    assert_finds(check(began_at(21, 15)), "real-time");
    assert_finds(check(began_at(11, 9)), "real-time");
    let mut overtaken = txn(11).put("b", "1").committed(15);
    overtaken.commit = Some(at(21));
    assert_eq!(check(overtaken.clone()), Ok(()));
    overtaken.has_strict_order = true;
    assert_finds(check(overtaken), "real-time");
}

#[test]
fn write_skew_is_allowed() {
    let history = history([
        txn(10).sees("b", &[]).leaves("a", &[0]).committed(30),
        txn(20).sees("a", &[]).leaves("b", &[1]).committed(40),
        txn(50).sees("a", &[0]).sees("b", &[1]),
    ]);
    assert_eq!(check_cycles(&history), Ok(()));
    assert_eq!(check_timestamps(&history), Ok(()));
}

#[test]
fn write_and_read_dependency_cycles_are_detected() {
    let g0 = history([
        txn(1).leaves("a", &[0]).leaves("b", &[1, 0]).committed(3),
        txn(2).leaves("a", &[0, 1]).leaves("b", &[1]).committed(4),
        txn(5).sees("a", &[0, 1]).sees("b", &[1, 0]),
    ]);
    assert_finds(check_cycles(&g0), "G0");
    let g1c = history([
        txn(1).leaves("a", &[0]).sees("b", &[1]).committed(3),
        txn(2).leaves("b", &[1]).sees("a", &[0]).committed(4),
    ]);
    assert_finds(check_cycles(&g1c), "G1c");
}

#[test]
fn read_skew_is_detected_across_several_transactions() {
    let with_reader = |reader| {
        check_cycles(&history([
            txn(1).leaves("a", &[0]).committed(2),
            txn(3).sees("a", &[0]).leaves("b", &[1]).committed(4),
            reader,
            txn(9).sees("a", &[0]).sees("b", &[1]),
        ]))
    };
    assert_eq!(with_reader(txn(5).sees("a", &[0]).sees("b", &[])), Ok(()));
    let skewed = || txn(5).sees("a", &[]).sees("b", &[1]);
    assert_finds(with_reader(skewed()), "G-single");
    // A read under a pessimistic lock may see data that is newer than the transaction's snapshot.
    let locking = skewed().write("b", Change::Lock).locked_at("b", 6);
    assert_eq!(with_reader(locking.committed(7)), Ok(()));
}

#[test]
fn aborted_reads_intermediate_reads_and_lost_appends_are_detected() {
    let aborted = history([txn(1).leaves("a", &[0]), txn(2).sees("a", &[0])]);
    assert_finds(check_cycles(&aborted), "G1a");
    let intermediate = history([
        txn(1).leaves("a", &[0, 0]).committed(2),
        txn(3).sees("a", &[0]),
        txn(4).sees("a", &[0, 0]),
    ]);
    assert_finds(check_cycles(&intermediate), "G1b");
    let lost = history([
        txn(1).leaves("a", &[0]).committed(3),
        txn(2).leaves("a", &[1]).committed(4),
        txn(5).sees("a", &[1]),
    ]);
    assert_finds(check_cycles(&lost), "is lost");
}

#[test]
fn bank_total_is_checked_for_every_complete_snapshot() {
    let with = |second| {
        let reader = txn(1).read("a", Some("7 98")).read("b", second);
        let partial = txn(2).read("a", Some("7 98"));
        check_bank(&history([partial, reader]), 2)
    };
    assert_eq!(with(Some("  7 102")), Ok(()));
    for wrong in [None, Some("7 103"), Some("nonsense")] {
        assert_finds(with(wrong), "the total at 1");
    }
}

/// The values of accounts `a` and `b`. Each holds its writer's start timestamp and a balance.
type Balances = [Option<&'static str>; 2];

const UNTOUCHED: Balances = [None, None];
const AFTER_10: Balances = [Some("10 99"), Some("10 101")];
const AFTER_30: Balances = [Some("30 98"), Some("30 102")];

fn audit(start_ts: u64, [a, b]: Balances) -> TxnRecord {
    txn(start_ts).read("a", a).read("b", b)
}

/// Builds a transaction that reads `balances` and moves one unit from `a` to `b`.
fn transfer(start_ts: u64, balances: Balances, outcome: Outcome) -> TxnRecord {
    let mut txn = audit(start_ts, balances);
    for (key, old, change) in [("a", balances[0], -1), ("b", balances[1], 1)] {
        let old = balance_of(old.map(bytes).as_ref()).expect("a balance");
        txn = txn.put(key, &format!("{start_ts} {}", old + change));
    }
    match outcome {
        Outcome::Committed(ts) => txn.committed(ts),
        _ => TxnRecord { outcome, ..txn },
    }
}

/// Starts from a valid history that has no commit records, adds the given transactions, and returns
/// the anomalies.
fn inferred_anomalies(added: &[TxnRecord]) -> Vec<Anomaly> {
    let valid = [
        transfer(10, UNTOUCHED, Outcome::Committed(20)),
        transfer(15, UNTOUCHED, Outcome::Aborted),
        transfer(16, UNTOUCHED, Outcome::Unknown),
        audit(19, UNTOUCHED),
        audit(20, AFTER_10),
        transfer(30, AFTER_10, Outcome::Unknown),
        transfer(40, AFTER_30, Outcome::Committed(50)),
    ];
    let history = infer_commits([&valid, added].concat());
    let mut found = timestamp_anomalies(&history);
    found.extend(check_bank(&history, 2).err());
    found
}

#[test]
fn transaction_with_unknown_outcome_may_take_effect_between_any_two_reads() {
    assert_eq!(inferred_anomalies(&[]), []);
    for (ts, seen) in [(31, AFTER_30), (39, AFTER_10)] {
        assert_eq!(inferred_anomalies(&[audit(ts, seen)]), []);
    }
    let reverted = inferred_anomalies(&[audit(33, AFTER_30), audit(35, AFTER_10)]);
    let is_two_reads = matches!(reverted[..], [Anomaly::WrongRead(_), Anomaly::WrongRead(_)]);
    assert!(is_two_reads, "{reverted:?}");
}

#[test]
fn anomalies_are_detected_without_commit_records() {
    let both = |a, b| [Some(a), Some(b)];
    let committed = |start_ts, ts| transfer(start_ts, UNTOUCHED, Outcome::Committed(ts));
    let late = TxnRecord {
        begin: Some(at(51)),
        ..audit(45, AFTER_30)
    };
    let before_lock = transfer(55, both("40 97", "40 103"), Outcome::Committed(56));
    let huge = "10 9223372036854775807";
    for (anomaly, expected) in [
        // Stale reads.
        (audit(21, UNTOUCHED), "wrong read"),
        (audit(51, AFTER_10), "wrong read"),
        (audit(51, AFTER_30), "wrong read"),
        // Reads that see a value which was committed after their timestamp.
        (audit(18, AFTER_10), "wrong read"),
        (audit(29, AFTER_30), "wrong record"),
        // Reads of values that were aborted, never written or corrupt.
        (audit(18, both("15 99", "15 101")), "wrong read"),
        (audit(21, both("10 98", "10 102")), "wrong read"),
        (audit(21, both("?", "10 101")), "wrong read"),
        // Wrong totals.
        (audit(35, both("30 98", "10 101")), "the total at 35"),
        (audit(21, both(huge, huge)), "the total at 21"),
        // Two transfers replace the same value.
        (audit(18, both("16 99", "16 101")), "missed conflict"),
        (committed(11, 21), "missed conflict"),
        // Transactions whose commit timestamp is not higher than one of their own read timestamps.
        (committed(5, 5), "wrong record"),
        (before_lock.locked_at("b", 57), "wrong read"),
        // A transaction starts after a commit has returned, but has a lower timestamp than that
        // commit.
        (late, "real-time"),
    ] {
        let found = inferred_anomalies(std::slice::from_ref(&anomaly));
        let is_found = found.iter().any(|one| one.to_string().contains(expected));
        assert!(is_found, "{expected}: {anomaly:?}: {found:?}");
    }
}
