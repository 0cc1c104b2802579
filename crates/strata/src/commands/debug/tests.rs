//! Runs `strata debug` on engines with corrupt records. Each command must succeed or print a
//! one-line error.

use bytes::Bytes;
use prost::Message;
use std::ops::ControlFlow;
use strata_keys::memcomparable;
use strata_mutator::{Mutator, run};
use strata_proto::eraftpb::{Entry, HardState};
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::raft_serverpb::{RaftLocalState, RegionLocalState};
use strata_proto::stratapb::{
    AppendCommand, DataCommand, EntryCommand, RaftApplyState, RawSpace, data_command::Body,
};
use strata_storage::bootstrap::ClusterSpec;
use strata_storage::{
    Cf, DataDir, Direction, Durability, Engine, EngineOptions, Engines, MemEngine, ReadView,
    WriteBatch, keys, raw_value, write_apply_state, write_raft_state, write_region_state,
};

use super::print_records;
use crate::args::{Command, DebugArgs, DebugCommand, RecordsCommand};
use crate::exit::Failure;

const REGIONS: [u64; 3] = [1, 7, u64::MAX];

fn region(id: u64) -> Region {
    Region {
        id,
        start_key: memcomparable::encode(b"b").into(),
        end_key: memcomparable::encode(b"m").into(),
        region_epoch: Some(RegionEpoch {
            conf_ver: 2,
            version: 3,
        }),
        peers: vec![Peer {
            id: 71,
            store_id: 1,
            ..Peer::default()
        }],
        ..Region::default()
    }
}

fn entry(index: u64) -> Entry {
    let append = AppendCommand {
        key: Bytes::from_static(b"c"),
        value: Bytes::from_static(b"v"),
        ..AppendCommand::default()
    };
    let command = EntryCommand {
        leader_clock_ms: 1_000,
        commands: vec![DataCommand {
            body: Some(Body::Append(append)),
            ..DataCommand::default()
        }],
        ..EntryCommand::default()
    };
    Entry {
        index,
        term: 6,
        data: command.encode_to_vec().into(),
        ..Entry::default()
    }
}

/// Returns the records of a healthy store with three regions, as batches for the data engine and
/// the Raft engine.
fn healthy() -> [WriteBatch; 2] {
    let (mut kv, mut raft) = (WriteBatch::new(), WriteBatch::new());
    for id in REGIONS {
        let state = RegionLocalState {
            region: Some(region(id)),
            ..RegionLocalState::default()
        };
        write_region_state(&mut kv, &state);
        let apply = RaftApplyState {
            applied_index: 8,
            applied_term: 6,
            region_clock_ms: 1_000,
            ..RaftApplyState::default()
        };
        write_apply_state(&mut kv, id, &apply);
        let state = RaftLocalState {
            hard_state: Some(HardState {
                term: 6,
                vote: 71,
                commit: 8,
            }),
            last_index: 9,
        };
        write_raft_state(&mut raft, id, &state);
        for index in 6..=9 {
            raft.put(
                Cf::RaftLog,
                keys::raft_log(id, index),
                entry(index).encode_to_vec(),
            );
        }
        kv.put(
            Cf::Raft,
            keys::session(id, &[1; keys::SESSION_ID_BYTES]),
            "session",
        );
    }
    let key = keys::raw_key(RawSpace::RawV1, b"c");
    kv.put(Cf::Raw, key, raw_value::encode(b"v", Some(2_000)));
    [kv, raft]
}

/// Returns every record in the given column families.
fn records(engine: &impl ReadView, families: &[Cf]) -> Vec<(Cf, Vec<u8>, Vec<u8>)> {
    let mut found = Vec::new();
    for cf in families {
        let mut visit = |key: &[u8], value: &[u8]| {
            found.push((*cf, key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        let scanned = engine.scan(*cf, b"", Some(&[0xff]), Direction::Forward, &mut visit);
        scanned.unwrap();
    }
    found
}

/// Corrupts a stored record. Sometimes recomputes its checksum, so that the corruption gets past
/// the checksum check and reaches the decoder.
fn damaged(mutator: &mut Mutator, key: &[u8], stored: &[u8]) -> Vec<u8> {
    let bytes = mutator.message(stored);
    if mutator.one_in(3) {
        return bytes;
    }
    // A state record ends with a four-byte checksum. Corrupt the rest, and append a matching
    // checksum.
    match stored.split_last_chunk::<4>() {
        Some((body, _)) => with_checksum(key, &mutator.message(body)),
        None => bytes,
    }
}

fn with_checksum(key: &[u8], body: &[u8]) -> Vec<u8> {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(body);
    [body, &hasher.finalize().to_be_bytes()].concat()
}

/// Corrupts or deletes one to three records. Sometimes the key is corrupted too.
fn damage(mutator: &mut Mutator, engines: &Engines<impl Engine>) {
    let kv = records(&engines.kv, &[Cf::Raft, Cf::Raw]);
    let raft = records(&engines.raft, &[Cf::RaftLog]);
    for _ in 0..1 + mutator.number() % 3 {
        let (all, engine) = match mutator.one_in(2) {
            true => (&kv, &engines.kv as &dyn WriteOne),
            false => (&raft, &engines.raft as &dyn WriteOne),
        };
        let (cf, key, value) = mutator.pick(all).clone();
        let value = damaged(mutator, &key, &value);
        let mut batch = WriteBatch::new();
        match mutator.number() % 8 {
            0 => batch.delete(cf, key),
            1 => batch.put(cf, mutator.bytes(&key), value),
            _ => batch.put(cf, key, value),
        }
        engine.write_one(&batch);
    }
}

/// A trait for writing a batch to either engine through a trait object.
trait WriteOne {
    fn write_one(&self, batch: &WriteBatch);
}

impl<E: Engine> WriteOne for E {
    fn write_one(&self, batch: &WriteBatch) {
        self.write(batch, Durability::Synced).unwrap();
    }
}

const COMMANDS: [&str; 15] = [
    "raft-log --region 7",
    "raft-log --region 18446744073709551615 --hex --format json",
    "raft-log --region 1 --from 7 --limit 1",
    "raft-state",
    "raft-state --region 7 --format json",
    "apply-state",
    "region-state",
    "region-state --region 7 --hex",
    "keys --values",
    "keys --region 7 --start d --end a",
    "keys --cf raft --hex --values --format json",
    "keys --cf write --start d --start-version 7",
    "keys --cf lock2 --values",
    "checksum",
    "checksum --region 7",
];

fn parse(args_text: &str) -> (crate::args::Global, crate::args::DebugArgs) {
    let args_text = format!("strata debug {args_text}");
    let cli = crate::tests::parse_valid(args_text.split(' '));
    match cli.command {
        Command::Debug(args) => (cli.global, args),
        _ => panic!("{args_text} is another command"),
    }
}

/// Extracts the subcommand, which must be one that needs only engines and no data directory.
fn records_command(args: DebugArgs) -> RecordsCommand {
    match args.command {
        DebugCommand::Records(command) => command,
        other => panic!("{other:?} needs a data directory"),
    }
}

/// Returns whether the command succeeded, and asserts that any error is one line.
fn check(outcome: crate::exit::Outcome, args_text: &str) -> bool {
    match outcome {
        Ok(()) => true,
        Err(Failure::No(line) | Failure::Error(line)) => {
            assert!(!line.is_empty(), "{args_text}");
            assert!(!line.chars().any(char::is_control), "{args_text}: {line:?}");
            false
        }
        Err(other) => panic!("{args_text}: {other:?}"),
    }
}

#[test]
fn fuzz_debug_commands_on_damaged_engines() {
    let (mut shown, mut refused) = (0, 0);
    run("looks at damaged engines", 600, |mutator| {
        let engines = MemEngine::new_pair();
        let [kv, raft] = healthy();
        engines.kv.write(&kv, Durability::Synced).unwrap();
        engines.raft.write(&raft, Durability::Synced).unwrap();
        damage(mutator, &engines);
        for args_text in COMMANDS {
            let (global, args) = parse(args_text);
            match check(
                print_records(&global, &engines, records_command(args)),
                args_text,
            ) {
                true => shown += 1,
                false => refused += 1,
            }
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            shown > 4_000 && refused > 300,
            "{shown} shown, {refused} refused"
        );
    }
}

/// Like `fuzz_debug_commands_on_damaged_engines`, but on a real data directory. This also covers
/// the code that opens the directory.
#[test]
fn fuzz_debug_commands_on_damaged_data_dirs() {
    run("looks at damaged folders", 8, |mutator| {
        let dir = tempfile::tempdir().unwrap();
        let options = EngineOptions::default();
        let mut open = DataDir::open(
            dir.path(),
            &options,
            &strata_storage::ExpectedIdentity::default(),
        )
        .unwrap();
        let spec = ClusterSpec::new(&[1], "strata", 6, 1).unwrap();
        open.bootstrap(&spec.ident(1, 42), &spec.layout()).unwrap();
        let engines = open.engines().clone();
        let [kv, raft] = healthy();
        engines.kv.write(&kv, Durability::Synced).unwrap();
        engines.raft.write(&raft, Durability::Synced).unwrap();
        damage(mutator, &engines);
        drop((open, engines));
        for args_text in COMMANDS {
            let (global, mut args) = parse(args_text);
            args.data_dir = Some(dir.path().to_owned());
            check(super::run(&global, args), args_text);
        }
    });
}

/// A state record that holds the wrong region, or no region, still passes its checksum and can be
/// decoded. The corruption must therefore be detected from the record's content.
#[test]
fn debug_reports_a_record_with_a_wrong_or_missing_region() {
    let engines = MemEngine::new_pair();
    let [kv, raft] = healthy();
    engines.kv.write(&kv, Durability::Synced).unwrap();
    engines.raft.write(&raft, Durability::Synced).unwrap();
    let fails = |args_text: &str, part: &str| {
        let (global, args) = parse(args_text);
        match print_records(&global, &engines, records_command(args)) {
            Err(Failure::Error(line)) => assert!(line.contains(part), "{args_text}: {line}"),
            other => panic!("{args_text}: {other:?}"),
        }
    };
    let put = |state: RegionLocalState| {
        let key = keys::region_state(7);
        let mut batch = WriteBatch::new();
        let record = with_checksum(&key, &state.encode_to_vec());
        batch.put(Cf::Raft, key, record);
        engines.kv.write(&batch, Durability::Synced).unwrap();
    };
    put(RegionLocalState {
        region: Some(region(8)),
        ..RegionLocalState::default()
    });
    for args_text in [
        "region-state --region 7",
        "checksum --region 7",
        "keys --region 7",
    ] {
        fails(args_text, "contains region 8");
    }
    put(RegionLocalState::default());
    fails("region-state", "contains no region");
    fails("checksum", "contains no region");
}
