//! Checks random histories against a simple model, a map of versions. Also sends random requests.

use std::collections::BTreeMap;

use prost::Message;
use strata_mutator::Mutator;
use strata_proto::tikvpb::batch_commands_request;
use strata_storage::Cf;

use crate::harness::{CALL_TIME, Cluster, Line, bytes, ms};

/// Test keys. Some are prefixes of others. The memcomparable encoding works in groups of eight
/// bytes, so the list has keys that are shorter and keys that are longer than one group.
const KEYS: [&str; 6] = ["a", "aaaaaaaa", "a*9", "ab", "b", "c"];

fn below(random: &mut Mutator, bound: u64) -> u64 {
    *random.pick(&(0..bound).collect::<Vec<_>>())
}

/// The expected state: committed values by key and commit timestamp, and the start timestamps of
/// blocking locks.
#[derive(Default)]
struct Model {
    versions: BTreeMap<(&'static str, u64), Option<String>>,
    locks: BTreeMap<&'static str, u64>,
    last_ts: u64,
}

impl Model {
    /// Runs transactions on both the cluster and the model. Some keys get so many versions that
    /// scans and gets must seek instead of stepping.
    fn grow(&mut self, cluster: &Cluster, random: &mut Mutator) {
        for _ in 0..12 {
            let (key, kinds) = (
                *random.pick(&KEYS),
                *random.pick(&["PVDLRO", "PVDLRO", "P", "L", "LR", "R", "D"]),
            );
            for _ in 0..*random.pick(&[1, 1, 2, 9, 16, 17, 20]) {
                let (start_ts, commit_ts) = (self.last_ts + 1, self.last_ts + 2);
                self.last_ts += 2;
                let write = |mutation: String| {
                    cluster.script(&format!("write {start_ts} {commit_ts} {mutation}"))
                };
                match *random.pick(kinds.as_bytes()) {
                    b'L' => write(format!("lock:{key}")),
                    b'R' => cluster.script(&format!("rollback {start_ts} {key}")),
                    b'D' => {
                        write(format!("del:{key}"));
                        self.versions.insert((key, commit_ts), None);
                    }
                    kind => {
                        let value = if kind == b'V' {
                            format!("v*{}", 256 + start_ts % 4096)
                        } else {
                            start_ts.to_string()
                        };
                        write(format!("{key}={value}"));
                        self.versions.insert((key, commit_ts), Some(value));
                        if kind == b'O' {
                            cluster.script(&format!("rollback {commit_ts} {key}"));
                        }
                    }
                }
            }
        }
    }

    fn value(&self, key: &'static str, ts: u64) -> Option<&String> {
        self.versions
            .range((key, 0)..=(key, ts))
            .next_back()?
            .1
            .as_ref()
    }

    fn pairs(&self, keys: impl Iterator<Item = &'static str>, ts: u64, limit: usize) -> String {
        let pair = |key| match self.locks.get(key).filter(|start_ts| **start_ts <= ts) {
            Some(start_ts) => Some(format!(
                "locked: {key} Del start={start_ts} primary={key} ttl=100"
            )),
            None => self.value(key, ts).map(|value| format!("{key}={value}")),
        };
        let pairs: Vec<String> = keys.filter_map(pair).take(limit).collect();
        if pairs.is_empty() {
            "none".to_owned()
        } else {
            pairs.join(", ")
        }
    }

    fn check_reads(&self, cluster: &Cluster, random: &mut Mutator, oldest_ts: u64) {
        for _ in 0..20 {
            let ts = self.last_ts
                - below(random, self.last_ts - oldest_ts + 1) / *random.pick(&[1, 1, 20]);
            let (start, end) = (
                *random.pick(&["''", "''", "a*9", "aa", "b"]),
                *random.pick(&["''", "''", "aaaaaaaa", "ab", "c"]),
            );
            let limit = *random.pick(&[1, 2, 3, 100]);
            let inside = KEYS.into_iter().filter(|key| {
                bytes(start) <= bytes(key) && (end == "''" || bytes(key) < bytes(end))
            });
            cluster.script(&format!(
                "batch_get {ts} {} => {}
                 scan {ts} --start={start} --end={end} --limit={limit} => {}
                 scan {ts} --start={end} --end={start} --limit={limit} --reverse => {}",
                KEYS.join(" "),
                self.pairs(KEYS.into_iter(), ts, usize::MAX),
                self.pairs(inside.clone(), ts, limit),
                self.pairs(inside.rev(), ts, limit),
            ));
        }
    }
}

#[test]
fn reads_agree_with_a_map_of_versions() {
    strata_mutator::run("txn reads", 100, |random| {
        let (cluster, mut model) = (Cluster::new(), Model::default());
        model.grow(&cluster, random);
        for key in KEYS {
            model.last_ts += 1;
            let start_ts = model.last_ts;
            match below(random, 6) {
                0 => cluster.script(&format!("lock {start_ts} {key}")),
                1 => cluster.script(&format!("prewrite {start_ts} lock:{key}")),
                2 | 3 => {
                    cluster.script(&format!("prewrite {start_ts} del:{key}"));
                    model.locks.insert(key, start_ts);
                }
                _ => {}
            }
        }
        cluster.state().is_cold = random.one_in(2);
        model.check_reads(&cluster, random, 0);
    });
}

/// A cold store reads the history of each key on its own, whereas a warm one may read all in one scan.
#[test]
fn large_prewrite_has_the_same_outcome_with_one_scan_as_with_a_seek_for_each_key() {
    let mut with_one_scan = 0;
    strata_mutator::run("txn large prewrites", 200, |random| {
        let (mut history, mut mutations) = (Vec::new(), Vec::new());
        let kinds = *random.pick(&["P--", "PPDL-", "PPPPPPPPDDDDLLLL------OR"]);
        let (versions, start_ts) = (
            *random.pick(&[1, 2, 3, 9]),
            *random.pick(&[11, 12, 15, 99, 99]),
        );
        let verbs = *random.pick(&[&[""][..], &["", "lock:"], &["", "", "insert:", "del:"]]);
        for number in 0..60 {
            // Each key is a prefix of the next two, whose encoding has one more group.
            let key = format!("k{:02}{}", number / 3, "-----".repeat(number % 3));
            for ts in (10..).step_by(2).take(1 + below(random, versions) as usize) {
                let write = |mutation| format!("write {ts} {} {mutation}", ts + 1);
                match *random.pick(kinds.as_bytes()) {
                    b'P' => history.push(write(format!("{key}={ts}"))),
                    b'D' => history.push(write(format!("del:{key}"))),
                    b'L' => history.push(write(format!("lock:{key}"))),
                    b'R' => history.push(format!("rollback {ts} {key}")),
                    b'O' => history.extend([
                        write(format!("{key}=o")),
                        format!("rollback {} {key}", ts + 1),
                    ]),
                    _ => {}
                }
            }
            match *random.pick(verbs) {
                _ if random.one_in(5) => {}
                verb @ ("" | "insert:") => mutations.push(format!("{verb}{key}=new")),
                verb => mutations.push(format!("{verb}{key}")),
            }
        }
        let flags = *random.pick(&["", "--1pc", "--skip-check --1pc"]);
        let prewrite = format!("prewrite {start_ts} {} {flags}", mutations.join(" "));
        let [warm, cold] = [false, true].map(|is_cold| {
            let cluster = Cluster::new();
            cluster.script(&history.join("\n"));
            cluster.state().is_cold = is_cold;
            cluster.take_work();
            let response = cluster.run(&prewrite);
            with_one_scan += u32::from(cluster.take_work().write_scans == 1);
            (response, cluster.run("dump --raw"))
        });
        assert_eq!(warm, cold, "{prewrite}");
    });
    assert!(
        with_one_scan >= 20 || !strata_mutator::is_whole_run(),
        "{with_one_scan}"
    );
}

#[test]
fn garbage_collection_keeps_exactly_what_reads_can_see() {
    strata_mutator::run("txn collection", 50, |random| {
        let (cluster, mut model, mut safe_point) = (Cluster::new(), Model::default(), 0);
        cluster.start_gc();
        for _ in 0..3 {
            model.grow(&cluster, random);
            safe_point += 1 + below(random, model.last_ts - safe_point);
            let ts_of = |record: &String| {
                record
                    .split(['@', ' '])
                    .nth(2)
                    .unwrap()
                    .parse::<u64>()
                    .unwrap()
            };
            let writes = |is_old: bool| {
                let records = cluster.run("dump").into_iter();
                records
                    .filter(|record| {
                        record.starts_with("write") && (ts_of(record) <= safe_point) == is_old
                    })
                    .collect::<Vec<_>>()
            };
            let newer = writes(false);
            cluster.collect(safe_point);
            model.check_reads(&cluster, random, safe_point);
            assert_eq!(writes(false), newer);
            assert_eq!(
                writes(true).len(),
                KEYS.iter()
                    .filter_map(|key| model.value(key, safe_point))
                    .count()
            );
            let records = cluster.run("dump");
            let long_puts = records
                .iter()
                .filter(|record| record.contains(" Put ") && !record.contains("value="));
            assert_eq!(
                records
                    .iter()
                    .filter(|record| record.starts_with("default"))
                    .count(),
                long_puts.count()
            );
        }
    });
}

const REQUESTS: [&str; 22] = [
    "get 30 a --commit-ts --resolved=10",
    "batch_get 30 a b --committed=10",
    "scan 30 --start=a --end=z --limit=2",
    "scan 30 --start=z --end=a --reverse --key-only",
    "scan_lock 30 --start=a --end=z --limit=1",
    "prewrite 10 a=1 b=v*300 --min-commit=11",
    "prewrite 11 insert:c=1 absent:d lock:a --async --secondaries=a --max-commit=90 --assert=not-exist",
    "prewrite 12 del:a b=2 --1pc",
    "prewrite 13 a=1 b=1 --for-update=25 --actions=check,skip --locked-at=25",
    "commit 10 20 a b",
    "commit 13 40 a b",
    "rollback 11 a c",
    "cleanup 10 a --current=max",
    "status 10 a --caller=30 --current=30 --rollback-missing --verify",
    "status 11 c --current=max --force-sync --pessimistic",
    "secondaries 11 a b",
    "heartbeat 10 a --ttl=900",
    "lock 13 a b --for-update=25 --wait=50 --values --only-if-exists",
    "unlock 13 a --for-update=25",
    "resolve 0 0 --txns=10:20,11:0",
    "resolve 13 40 b",
    "delete_range --start=b --end=c",
];

/// For any sequence of requests, each call ends by its deadline, and GC can resolve every lock that
/// remains.
#[test]
fn fuzz_requests_neither_hang_nor_leave_unresolvable_locks() {
    let mut proposals = 0;
    strata_mutator::run("txn requests", 400, |random| {
        let cluster = Cluster::new();
        for _ in 0..40 {
            let mut line = Line::parse(random.pick::<&str>(&REQUESTS));
            let context = line.context(&cluster);
            let mut encoded = batch_commands_request::Request {
                cmd: Some(line.request(context)),
            }
            .encode_to_vec();
            for _ in 0..below(random, 4) {
                encoded = random.message(&encoded);
            }
            let request = batch_commands_request::Request::decode(&encoded[..])
                .ok()
                .and_then(|request| request.cmd);
            if let Some(request) =
                request.filter(|request| strata_txn::call_name(request).is_some())
            {
                let call = cluster.send(1, request, CALL_TIME);
                if call.is_pending() {
                    cluster.advance(CALL_TIME);
                }
                assert!(!call.is_pending());
            }
        }
        proposals += cluster.state().proposals.len();
        cluster.advance(ms(2000));
        cluster.start_gc();
        cluster.collect(strata_txn::Timestamp::compose(cluster.now().as_millis() as u64, 0).0);
        cluster.script("scan_lock max => none\nscan_lock max --api=2 => none");
        let values = cluster.run("scan max").concat();
        assert!(!values.starts_with("abort"), "{values}");
    });
    assert!(
        proposals > 1000 || !strata_mutator::is_whole_run(),
        "{proposals}"
    );
}

#[test]
fn fuzz_corrupt_records_fail_calls_without_crashing() {
    strata_mutator::run("txn records", 400, |random| {
        let cluster = Cluster::new();
        cluster.script("write 1 2 a=1 b=v*300\nwrite 3 4 lock:a\nrollback 5 b\nprewrite 10 a=1 b=v*300 --async --secondaries=b => ok ...");
        let proposals = cluster.state().proposals.clone();
        let records: Vec<_> = proposals
            .iter()
            .flat_map(|(_, changes)| changes.changes())
            .filter_map(|change| {
                Some((
                    strata_raftstore::family_cf(change.family()),
                    change.value.clone()?,
                ))
            })
            .collect();
        for _ in 0..3 {
            let (cf, record) = random.pick(&records);
            let (ts, damaged) = match cf {
                Cf::Lock => (None, random.message(record)),
                _ => (Some(below(random, 12)), random.bytes(record)),
            };
            cluster.plant(*cf, [(random.pick(&["a", "b"]).to_string(), ts, damaged)]);
        }
        for _ in 0..12 {
            let call = cluster.start(random.pick::<&str>(&REQUESTS));
            cluster.advance(CALL_TIME);
            assert!(!call.is_pending());
        }
        cluster.state().gc.requested = 100;
        cluster.start_gc();
        cluster.advance_round();
        cluster.script("write 200 201 z=1\nget 201 z => 1");
    });
}
