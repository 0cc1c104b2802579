//! Sends random messages with boundary values to a node in each role.
//!
//! The generator has a fixed seed. If a list of messages fails the test, proptest shrinks it to a
//! minimal failing list.

use proptest::prelude::*;
use proptest::test_runner::{Config as Cases, RngSeed, TestRunner, contextualize_config};
use strata_proto::eraftpb::{
    ConfChangeType, ConfState, Entry, Message, Snapshot, SnapshotMetadata,
};

use super::{nodes, step_and_check, still_works};
use crate::support::node::change;

fn edge() -> impl Strategy<Value = u64> {
    prop_oneof![
        12 => 0u64..8,
        1 => Just(100u64),
        1 => Just(u64::MAX - 1),
        1 => Just(u64::MAX),
        1 => any::<u64>(),
    ]
}

fn any_entry() -> impl Strategy<Value = Entry> {
    let data = prop_oneof![
        Just(Vec::new()),
        Just(b"data".to_vec()),
        Just(prost::Message::encode_to_vec(&change(
            ConfChangeType::RemoveNode,
            2
        ))),
        proptest::collection::vec(any::<u8>(), 0..8),
    ];
    (edge(), edge(), 0..4i32, data).prop_map(|(term, index, entry_type, data)| Entry {
        entry_type,
        term,
        index,
        data: data.into(),
        ..Entry::default()
    })
}

/// Generates lists of entries. Half of the lists have consecutive indexes, so that they can pass
/// message validation.
fn any_entries() -> impl Strategy<Value = Vec<Entry>> {
    let list = proptest::collection::vec(any_entry(), 0..4);
    (list, any::<bool>(), edge(), edge()).prop_map(|(mut list, joined, first, term)| {
        if joined {
            for (offset, entry) in list.iter_mut().enumerate() {
                entry.index = first.saturating_add(offset as u64);
                entry.term = term;
            }
        }
        list
    })
}

fn any_snapshot() -> impl Strategy<Value = Option<Snapshot>> {
    let ids = || proptest::collection::vec(0u64..5, 0..4);
    let conf = (ids(), ids(), ids(), ids(), any::<bool>()).prop_map(
        |(voters, learners, voters_outgoing, learners_next, auto_leave)| ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        },
    );
    let metadata = (edge(), edge(), proptest::option::of(conf));
    let metadata = metadata.prop_map(|(index, term, conf_state)| SnapshotMetadata {
        conf_state,
        index,
        term,
    });
    proptest::option::of(
        proptest::option::of(metadata).prop_map(|metadata| Snapshot {
            metadata,
            ..Snapshot::default()
        }),
    )
}

fn any_message() -> impl Strategy<Value = Message> {
    let positions = (edge(), edge(), edge(), edge(), edge(), edge());
    let rest = (
        -1..21i32,
        0u64..6,
        any_entries(),
        any_snapshot(),
        any::<bool>(),
        any::<bool>(),
    );
    (positions, rest).prop_map(
        |(
            (term, log_term, index, commit, reject_hint, other),
            (msg_type, from, entries, snapshot, reject, transfer),
        )| {
            // Usually pick a term close to the node's own term, because the node would refuse most
            // other messages early.
            let term = if other < 4 { term.min(6) } else { term };
            Message {
                msg_type,
                to: 1,
                from,
                term,
                log_term,
                index,
                entries,
                commit,
                snapshot: snapshot.map(Box::new),
                reject,
                reject_hint,
                context: if transfer {
                    "CampaignTransfer".into()
                } else {
                    "".into()
                },
                ..Message::default()
            }
        },
    )
}

/// Sends random messages to the node called `name` in `nodes`. If a list of messages fails the
/// test, proptest shrinks the list.
fn random_messages_against(name: &str) {
    let cases = Cases {
        cases: 300,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Cases::default()
    };
    // `contextualize_config` lets `PROPTEST_CASES` and `PROPTEST_RNG_SEED` override these settings.
    let mut runner = TestRunner::new(contextualize_config(cases));
    let lists = proptest::collection::vec(any_message(), 1..40);
    let outcome = runner.run(&lists, |messages| {
        let found = nodes().into_iter().find(|(n, _)| *n == name);
        let (_, mut node) = found.expect("a node of this name");
        for (count, message) in messages.iter().enumerate() {
            let _ = step_and_check(&mut node, message);
            if count % 8 == 7 {
                node.tick();
            }
        }
        still_works(&mut node);
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("{name}: {failure}");
    }
}

#[test]
fn followers_survive_random_messages() {
    for name in [
        "fresh follower",
        "follower with a log",
        "follower with a snapshot",
        "learner",
        "removed node",
    ] {
        random_messages_against(name);
    }
}

#[test]
fn candidates_survive_random_messages() {
    for name in ["pre-candidate", "candidate"] {
        random_messages_against(name);
    }
}

#[test]
fn leaders_survive_random_messages() {
    for name in [
        "leader",
        "settled leader",
        "transferring leader",
        "leader with a compacted log",
        "leader of a joint membership",
    ] {
        random_messages_against(name);
    }
}
