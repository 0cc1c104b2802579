//! The notation of the walks. As in the Raft core's scripts, `8@7` is index 8 in term 7.

use bytes::Bytes;
use prost::Message as _;
use strata_keys::memcomparable;
use strata_proto::eraftpb::{Entry, Message, MessageType};
use strata_proto::kvrpcpb::KeyError;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RegionLocalState;
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::snapshot_frame::Frame;
use strata_proto::stratapb::snapshot_reply::Reply;
use strata_proto::stratapb::{
    EntryCommand, LockRecord, RaftApplyState, RawSpace, SnapshotFrame, SnapshotReply,
};
use strata_raftstore::JobDone;
use strata_storage::{Cf, Change, RecordKind, keys, raw_value, record};
use strata_txn::{Request, Response, call_name};

/// The timestamps that clients have received. Real ones have 18 digits, so a script numbers them
/// 10, 20, 30 and so on.
#[derive(Default)]
pub struct Timestamps(Vec<u64>);

impl Timestamps {
    pub fn add(&mut self, timestamp: u64) -> u64 {
        if !self.0.contains(&timestamp) {
            self.0.push(timestamp);
        }
        self.name(timestamp)
    }

    /// Returns the short number that a script prints for a timestamp, or the timestamp itself if no
    /// client has received it.
    pub fn name(&self, timestamp: u64) -> u64 {
        let position = self.0.iter().position(|known| *known == timestamp);
        position.map_or(timestamp, |position| 10 * (position as u64 + 1))
    }
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn joined(words: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(words).join(" ")
}

/// Renders consecutive indexes.
pub fn indexes(list: &[u64]) -> String {
    match list {
        [] => "none".to_owned(),
        [only] => only.to_string(),
        [first, .., last] => format!("{first} to {last}"),
    }
}

fn boundary(encoded: &[u8]) -> String {
    let key = memcomparable::decode(encoded).map(|(key, _)| key);
    text(&key.unwrap_or_default()).replace("\\x00", "")
}

pub fn range(region: &Region) -> String {
    let (start, end) = (boundary(&region.start_key), boundary(&region.end_key));
    format!("[\"{start}\", \"{end}\")")
}

pub fn entries(list: &[Entry]) -> String {
    let entry = |entry: &Entry| format!("{}@{} ({})", entry.index, entry.term, content(entry));
    joined(list.iter().map(entry))
}

fn content(entry: &Entry) -> String {
    let command = EntryCommand::decode(entry.data.clone()).unwrap_or_default();
    if let Some(admin) = command.admin {
        return match admin.compact_log {
            Some(compact) => format!("CompactLog up to {}", compact.compact_index),
            None => format!("{:?}", admin.cmd_type()),
        };
    }
    match command
        .commands
        .first()
        .and_then(|first| first.body.as_ref())
    {
        Some(Body::Write(write)) => {
            let keys = write.mutations.iter().map(|mutation| text(&mutation.key));
            format!("put {}", joined(keys))
        }
        Some(Body::Changes(_)) => "changes".to_owned(),
        Some(_) => "another command".to_owned(),
        None => "empty".to_owned(),
    }
}

pub fn message(message: &Message) -> String {
    let details = match message.msg_type() {
        MessageType::MsgAppend => {
            let list = Vec::from_iter(message.entries.iter().map(|entry| entry.index));
            let (index, term, commit) = (message.index, message.log_term, message.commit);
            let list = indexes(&list);
            format!(" prev={index}@{term} entries={list} commit={commit}")
        }
        MessageType::MsgAppendResponse if message.reject => {
            format!(" refused={} hint={}", message.index, message.reject_hint)
        }
        MessageType::MsgAppendResponse => format!(" index={}", message.index),
        MessageType::MsgHeartbeat => format!(" commit={}", message.commit),
        MessageType::MsgSnapshot => {
            let metadata = message.snapshot.clone().and_then(|inner| inner.metadata);
            let metadata = metadata.unwrap_or_default();
            format!(" at {}@{}", metadata.index, metadata.term)
        }
        _ => String::new(),
    };
    format!("{:?}{details}", message.msg_type()).replacen("Msg", "", 1)
}

pub fn job(done: &JobDone) -> Option<String> {
    Some(match done {
        JobDone::Generated {
            result: Ok(meta), ..
        } => format!(
            "the region worker generated a snapshot at {}@{}",
            meta.index, meta.term
        ),
        JobDone::Flushed { .. } => "the log GC worker flushed the data engine".to_owned(),
        JobDone::Installed { index, .. } => {
            format!("the region worker installed the snapshot at {index}")
        }
        JobDone::LogDeleted { index, .. } => {
            format!("the log GC worker deleted the entries up to {index}")
        }
        _ => return None,
    })
}

pub fn frame(frame: &SnapshotFrame) -> String {
    match frame.frame.as_ref().expect("a frame has a body") {
        Frame::Hello(_) => "receives a handshake".to_owned(),
        Frame::Offer(_) => "receives the offer".to_owned(),
        Frame::Chunk(chunk) => {
            let end = chunk.offset + chunk.data.len() as u64;
            format!("receives bytes {}..{end}", chunk.offset)
        }
        Frame::End(_) => "receives the end".to_owned(),
    }
}

/// Renders the response of a store that receives a snapshot. Returns `None` if the response only
/// acknowledges a chunk.
pub fn frame_reply(reply: &SnapshotReply) -> Option<String> {
    Some(match reply.reply.as_ref()? {
        Reply::Progress(progress) => {
            let synced: u64 = progress.parts.iter().map(|part| part.synced).sum();
            format!("responds: I have {synced} bytes")
        }
        Reply::Done(_) => "responds: done".to_owned(),
        Reply::Refused(refusal) => format!("refuses: {}", refusal.reason),
        Reply::Hello(_) | Reply::Taken(_) => return None,
    })
}

/// Returns the region and the apply state that a change writes, if any.
pub fn apply_state(change: &Change) -> Option<(u64, RaftApplyState)> {
    let Change::Put { key, value, .. } = change else {
        return None;
    };
    // The key has a prefix, the region's ID, and a suffix of one byte.
    let id = key.get(key.len().checked_sub(9)?..key.len() - 1)?;
    let region_id = u64::from_be_bytes(id.try_into().ok()?);
    (*key == keys::apply_state(region_id)).then(|| {
        let state = record::decode(RecordKind::RaftApplyState, key, &value.joined());
        (region_id, state.expect("an apply state"))
    })
}

/// Returns the key and the timestamp in an engine key. The timestamp of a lock is 0.
pub fn mvcc_key(engine_key: &[u8]) -> (Bytes, u64) {
    let encoded = keys::parse_data_key(engine_key).expect("a data key");
    let (key, length) = memcomparable::decode(encoded).expect("an encoded key");
    let inverted = encoded[length..].try_into().map(u64::from_be_bytes);
    (key.into(), inverted.map_or(0, |inverted| !inverted))
}

/// Returns the start timestamp in a write record, unless the record is a rollback.
/// `txn/src/mvcc/write.rs` has the layout.
pub fn committed_start_ts(record: &[u8]) -> Option<u64> {
    (record[0] != b'R').then(|| u64::from_be_bytes(record[2..10].try_into().unwrap()))
}

/// Renders a change to the data engine, if it concerns a user's key or a region's record.
pub fn change(change: &Change, timestamps: &Timestamps) -> Option<String> {
    let (cf, key, value) = match change {
        Change::Put { cf, key, value } => (cf, key, value.joined()),
        Change::Delete { cf: Cf::Lock, key } => {
            return Some(format!("unlock {}", text(&mvcc_key(key).0)));
        }
        _ => return None,
    };
    Some(match cf {
        Cf::Raw => {
            let key = keys::parse_raw_key(RawSpace::RawV1, key)?;
            let value = raw_value::decode_bytes(&value).expect("a raw value").value;
            format!("{}={}", text(&key), text(&value))
        }
        Cf::Lock => {
            let lock = LockRecord::decode(value).expect("a lock");
            format!(
                "lock {}={} (start={} primary={})",
                text(&mvcc_key(key).0),
                text(lock.short_value()),
                timestamps.name(lock.start_ts),
                text(&lock.primary)
            )
        }
        Cf::Write => {
            let (key, ts) = mvcc_key(key);
            let (key, ts) = (text(&key), timestamps.name(ts));
            match committed_start_ts(&value).map(|start_ts| timestamps.name(start_ts)) {
                Some(start) => format!("version {ts} of {key} (start={start})"),
                None => format!("rollback record of {key} (start={ts})"),
            }
        }
        _ => {
            let region_id = keys::parse_region_state(key)?;
            let state: RegionLocalState =
                record::decode(RecordKind::RegionLocalState, key, &value).expect("a region");
            let range = range(state.region.as_ref()?);
            format!("r{region_id} is {:?} {range}", state.state())
        }
    })
}

pub fn command(request: &Request, timestamps: &Timestamps) -> String {
    let ts = |timestamp| timestamps.name(timestamp);
    let keys = |keys: &[Bytes]| joined(keys.iter().map(|key| text(key)));
    match request {
        Request::Get(get) => format!("Get {} at={}", text(&get.key), ts(get.version)),
        Request::Prewrite(prewrite) => {
            let mutations = prewrite.mutations.iter();
            format!(
                "Prewrite {} start={} primary={}",
                joined(mutations.map(|put| format!("{}={}", text(&put.key), text(&put.value)))),
                ts(prewrite.start_version),
                text(&prewrite.primary_lock)
            )
        }
        Request::Commit(commit) => {
            let (start, end) = (ts(commit.start_version), ts(commit.commit_version));
            format!("Commit {} start={start} commit={end}", keys(&commit.keys))
        }
        Request::CheckTxnStatus(check) => {
            let (primary, start) = (text(&check.primary_key), ts(check.lock_ts));
            format!("CheckTxnStatus {primary} start={start}")
        }
        Request::ResolveLock(resolve) => {
            let (keys, start) = (keys(&resolve.keys), ts(resolve.start_version));
            match ts(resolve.commit_version) {
                0 => format!("ResolveLock {keys} start={start} rollback"),
                commit => format!("ResolveLock {keys} start={start} commit={commit}"),
            }
        }
        other => call_name(other).unwrap_or_default().to_owned(),
    }
}

pub fn response(response: &Response, timestamps: &Timestamps) -> String {
    let outcome = |error: Option<&KeyError>, success: String| match error {
        None => success,
        Some(KeyError {
            locked: Some(lock), ..
        }) => {
            let (start, primary) = (timestamps.name(lock.lock_version), &lock.primary_lock);
            format!("locked (start={start} primary={})", text(primary))
        }
        Some(error) => format!("{error:?}"),
    };
    let ok = || "ok".to_owned();
    match response {
        Response::Get(get) if get.not_found => outcome(get.error.as_ref(), "no value".to_owned()),
        Response::Get(get) => outcome(get.error.as_ref(), format!("value {}", text(&get.value))),
        Response::Prewrite(prewrite) => outcome(prewrite.errors.first(), ok()),
        Response::Commit(commit) => outcome(commit.error.as_ref(), ok()),
        Response::ResolveLock(resolve) => outcome(resolve.error.as_ref(), ok()),
        Response::CheckTxnStatus(status) => {
            let found = match (&status.lock_info, status.commit_version) {
                (Some(_), _) => "still locked".to_owned(),
                (None, 0) => "rolled back".to_owned(),
                (None, commit) => format!("committed at {}", timestamps.name(commit)),
            };
            outcome(status.error.as_ref(), found)
        }
        other => format!("{other:?}"),
    }
}
