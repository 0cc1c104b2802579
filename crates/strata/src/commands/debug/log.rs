//! `strata debug raft-log`: decodes and prints the entries of a region's log.

use super::{no_region, print_pairs};
use crate::args::Global;
use crate::exit::Outcome;
use crate::{output, text};
use bytes::Bytes;
use prost::{DecodeError, Message};
use serde_json::{Value, json};
use strata_proto::eraftpb::{ConfChange, ConfChangeType, ConfChangeV2, Entry, EntryType};
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{DataCommand, EntryCommand};
use strata_storage::{Cf, ReadView, keys};

/// Prints at most `limit` entries, starting at index `from`.
pub fn run(
    global: &Global,
    raft: &impl ReadView,
    region_id: u64,
    (from, limit): (u64, u64),
    hex: bool,
) -> Outcome {
    let start = keys::raft_log(region_id, from);
    let (_, end) = keys::raft_log_range(region_id);
    let print = |key: &[u8], stored: &[u8]| match keys::parse_raft_log(key) {
        Some((_, index)) => print_entry(global, index, stored, hex),
        None => Ok(()),
    };
    let (seen, next) = print_pairs(raft, Cf::RaftLog, (&start, &end), limit, print)?;
    if let Some((_, index)) = next.as_deref().and_then(keys::parse_raft_log) {
        output::note(&format!("more: continue with --from {index}"));
    } else if seen == 0 && strata_storage::read_raft_state(raft, region_id)?.is_none() {
        return Err(no_region(region_id));
    }
    Ok(())
}

fn print_entry(global: &Global, index: u64, stored: &[u8], hex: bool) -> Outcome {
    let entry = Entry::decode(Bytes::copy_from_slice(stored));
    // Like the Raft code, treat an entry as corrupt if its index differs from the index in its key.
    let Some(entry) = entry.ok().filter(|entry| entry.index == index) else {
        let line = json!({ "index": index, "damaged": true });
        return output::print(global.format, &line, || format!("{index}  damaged"));
    };
    let (kind, content) = content(&entry, hex).unwrap_or(("damaged", Value::Null));
    let mut line = json!({
        "index": entry.index,
        "term": entry.term,
        "kind": kind,
        "bytes": entry.data.len(),
        "content": content,
    });
    if hex {
        line["data"] = json!(hex::encode(&entry.data));
    }
    output::print(global.format, &line, || {
        let words: Vec<String> = match &content {
            Value::Array(parts) => parts.iter().map(words).collect(),
            other => vec![words(other)],
        };
        let mut line = format!(
            "{}  term {}  {kind}  {} bytes  {}",
            entry.index,
            entry.term,
            entry.data.len(),
            words.join(", ")
        );
        if hex {
            line.push_str("  ");
            line.push_str(&hex::encode(&entry.data));
        }
        line.trim_end().to_string()
    })
}

/// Returns the kind of an entry, and its commands or membership changes.
fn content(entry: &Entry, hex: bool) -> Result<(&'static str, Value), DecodeError> {
    Ok(match entry.entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => ("empty", Value::Null),
        EntryType::EntryNormal => {
            let command = EntryCommand::decode(entry.data.clone())?;
            match &command.admin {
                Some(admin) => ("admin", json!(format!("{:?}", admin.cmd_type()))),
                None if command.commands.is_empty() => {
                    ("clock", json!({ "clock_ms": command.leader_clock_ms }))
                }
                None => {
                    let commands = command.commands.iter();
                    ("data", commands.map(|command| data(command, hex)).collect())
                }
            }
        }
        EntryType::EntryConfChange => {
            let one = ConfChange::decode(entry.data.clone())?;
            (
                "conf change",
                json!([peer_change(one.change_type(), one.node_id)]),
            )
        }
        EntryType::EntryConfChangeV2 => {
            let changes = ConfChangeV2::decode(entry.data.clone())?.changes;
            let changes = changes
                .iter()
                .map(|one| peer_change(one.change_type(), one.node_id));
            ("conf change", changes.collect())
        }
    })
}

fn peer_change(kind: ConfChangeType, peer_id: u64) -> Value {
    json!({ "does": format!("{kind:?}"), "peer_id": peer_id })
}

fn data(command: &DataCommand, hex: bool) -> Value {
    let show = |bytes: &[u8]| text::to_json(bytes, hex);
    let mut line = match &command.body {
        Some(Body::Write(write)) => {
            let (deletes, puts): (Vec<_>, Vec<_>) =
                write.mutations.iter().partition(|one| one.value.is_none());
            json!({
                "does": "write",
                "puts": puts.iter().map(|one| show(&one.key)).collect::<Vec<_>>(),
                "deletes": deletes.iter().map(|one| show(&one.key)).collect::<Vec<_>>(),
            })
        }
        Some(Body::DeleteRange(range)) => json!({
            "does": "delete range",
            "start": show(&range.start_key),
            "end": show(&range.end_key),
        }),
        Some(Body::CompareAndSwap(swap)) => {
            json!({ "does": "compare and swap", "key": show(&swap.key) })
        }
        Some(Body::Append(append)) => json!({
            "does": "append",
            "key": show(&append.key),
            "value_bytes": append.value.len(),
        }),
        Some(Body::Add(add)) => {
            json!({ "does": "add", "key": show(&add.key), "amount": add.amount })
        }
        Some(Body::Load(load)) => json!({
            "does": "load",
            "puts": load.pairs.iter().map(|pair| show(&pair.key)).collect::<Vec<_>>(),
        }),
        Some(Body::OpenSession(_)) => json!({ "does": "open session" }),
        Some(Body::Changes(command)) => {
            json!({ "does": "changes", "changes": command.changes.len() })
        }
        Some(Body::System(system)) => {
            json!({ "does": "system", "request_bytes": system.request.len() })
        }
        None => json!({ "does": "nothing" }),
    };
    if let Some(session) = &command.session {
        line["session"] = json!({
            "id": hex::encode(&session.session_id),
            "sequence": session.sequence,
        });
    }
    line
}

/// Formats a command as its name followed by its fields.
fn words(content: &Value) -> String {
    match content {
        Value::Null => String::new(),
        Value::String(word) => word.clone(),
        Value::Object(fields) => {
            let does = fields
                .get("does")
                .and_then(Value::as_str)
                .unwrap_or_default();
            let mut line = does.to_string();
            for (name, value) in fields.iter().filter(|(name, _)| *name != "does") {
                if value.as_array().is_some_and(Vec::is_empty) {
                    continue;
                }
                line.push_str(&format!(" {name}={value}"));
            }
            line.trim_start().to_string()
        }
        other => other.to_string(),
    }
}
