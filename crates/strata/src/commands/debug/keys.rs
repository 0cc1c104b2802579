//! `strata debug keys`: lists the keys stored in a column family.

use super::{checked_region, no_region, print_pairs};
use crate::args::{Family, Global, KeysArgs};
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use prost::Message;
use serde_json::json;
use std::borrow::Cow;
use strata_keys::{Mode, PREFIX_BYTES, memcomparable};
use strata_proto::stratapb::{LockRecord, RawSpace};
use strata_storage::snapshot::Content;
use strata_storage::{Cf, ReadView, keys, raw_value, read_region_state};

/// How a column family encodes its engine keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Raw(RawSpace),
    /// A memcomparable-encoded user key.
    Lock,
    /// A memcomparable-encoded user key followed by a timestamp.
    Version,
    /// An internal key, not derived from a user key.
    Record,
}

impl KeysArgs {
    /// Prints the keys in order.
    pub fn run(&self, global: &Global, kv: &impl ReadView) -> Outcome {
        let (mut start, mut end) = self.family_range();
        if let Some(id) = self.region {
            let (from, to) = self.region_range(kv, id)?;
            start = start.max(from);
            end = end.min(to);
        }
        let mut prefix = Vec::new();
        if let Some(id) = self.keyspace_id {
            let range = self.mode()?.range(id, b"");
            start = start.max(self.engine_key(&range.start, None));
            end = end.min(self.engine_key(&range.end, None));
            prefix = range.start;
        }
        let plain = |word: &str| {
            text::key(global, word, self.hex).map(|key| [&prefix[..], &key[..]].concat())
        };
        if let Some(word) = &self.start {
            start = start.max(self.engine_key(&plain(word)?, self.start_version));
        }
        if let Some(word) = &self.end {
            end = end.min(self.engine_key(&plain(word)?, None));
        }
        let print = |key: &[u8], value: &[u8]| self.print(global, key, value);
        let (_, next) = print_pairs(kv, self.cf(), (&start, &end), self.limit, print)?;
        if let Some(key) = next {
            let hint = if self.hex {
                ""
            } else {
                " (add --escaped if it is escaped)"
            };
            let (key, version) = self.shown(&key).unwrap_or((key[..].into(), None));
            let key = text::show(&key, self.hex);
            let version = version.map_or(String::new(), |ts| format!(" --start-version {ts}"));
            output::note(&format!("more: continue with --start {key}{version}{hint}"));
        }
        Ok(())
    }

    fn mode(&self) -> Result<Mode, Failure> {
        match self.cf {
            Family::Raw2 => Ok(Mode::Raw),
            Family::Default2 | Family::Lock2 | Family::Write2 | Family::Expiry2 => Ok(Mode::Txn),
            _ => Err(Failure::CommandLine(
                "--keyspace-id needs --cf raw2, default2, lock2, write2 or expiry2".into(),
            )),
        }
    }

    fn cf(&self) -> Cf {
        match self.cf {
            Family::Raw => Cf::Raw,
            Family::Raw2 => Cf::Raw2,
            Family::Default => Cf::Default,
            Family::Lock => Cf::Lock,
            Family::Write => Cf::Write,
            Family::Default2 => Cf::Default2,
            Family::Lock2 => Cf::Lock2,
            Family::Write2 => Cf::Write2,
            Family::Expiry => Cf::Expiry,
            Family::Expiry2 => Cf::Expiry2,
            Family::Raft => Cf::Raft,
        }
    }

    fn form(&self) -> Form {
        match self.cf {
            Family::Raw => Form::Raw(RawSpace::RawV1),
            Family::Raw2 => Form::Raw(RawSpace::RawV2),
            Family::Lock | Family::Lock2 => Form::Lock,
            Family::Default | Family::Write | Family::Default2 | Family::Write2 => Form::Version,
            Family::Expiry | Family::Expiry2 => Form::Version,
            Family::Raft => Form::Record,
        }
    }

    /// Returns the range of all keys in the column family. No engine key starts with 0xff.
    fn family_range(&self) -> (Vec<u8>, Vec<u8>) {
        match self.cf {
            Family::Raft => (Vec::new(), vec![0xff]),
            _ => keys::data_range(b"", b""),
        }
    }

    /// Returns a region's key range in the column family. In the `raft` column family, the range
    /// covers the region's sessions, or the scheduler's records in the case of region 1.
    fn region_range(&self, kv: &impl ReadView, id: u64) -> Result<(Vec<u8>, Vec<u8>), Failure> {
        let state = read_region_state(kv, id)?;
        let state = state.ok_or_else(|| no_region(id))?;
        let region = checked_region(Some(id), &state)?;
        let nothing = || {
            Failure::No(format!(
                "region {id} has no keys in this column family: choose another --cf"
            ))
        };
        let content = Content::ALL.into_iter().rev();
        let content = content.filter(|content| content.cf() == self.cf());
        let mut ranges = content.filter_map(|content| content.range(region));
        ranges.next().ok_or_else(nothing)
    }

    /// Converts a user key to an engine key. Without a version, the result sorts before all
    /// versions of the key.
    fn engine_key(&self, key: &[u8], version: Option<u64>) -> Vec<u8> {
        match self.form() {
            Form::Raw(space) => keys::raw_key(space, key),
            Form::Lock => keys::mvcc_key(key, None),
            Form::Version => keys::mvcc_key(key, version),
            Form::Record => key.to_vec(),
        }
    }

    /// The inverse of [`Self::engine_key`]. Returns `None` if the key is malformed.
    fn parse<'a>(&self, key: &'a [u8]) -> Option<(Cow<'a, [u8]>, Option<u64>)> {
        let form = match self.form() {
            Form::Raw(space) => return Some((keys::parse_raw_key(space, key)?, None)),
            Form::Record => return Some((key.into(), None)),
            form => form,
        };
        let encoded = keys::parse_data_key(key)?;
        let (plain, length) = memcomparable::decode(encoded).ok()?;
        let version = match (form, &encoded[length..]) {
            (Form::Lock, []) => None,
            (Form::Version, suffix) => Some(!u64::from_be_bytes(suffix.try_into().ok()?)),
            _ => return None,
        };
        Some((plain.into(), version))
    }

    /// Like [`Self::parse`], but omits the prefix of the selected keyspace.
    fn shown<'a>(&self, key: &'a [u8]) -> Option<(Cow<'a, [u8]>, Option<u64>)> {
        let (mut key, version) = self.parse(key)?;
        if self.keyspace_id.is_some() {
            key = Cow::Owned(key.get(PREFIX_BYTES..)?.to_vec());
        }
        Some((key, version))
    }

    fn print(&self, global: &Global, key: &[u8], stored: &[u8]) -> Outcome {
        let (mut value, mut expires_at_ms, mut damage) = (stored, None, None);
        let (key, mut timestamp) = self.shown(key).unwrap_or_else(|| {
            damage = Some("the key is malformed".to_owned());
            (keys::parse_data_key(key).unwrap_or(key).into(), None)
        });
        match self.form() {
            Form::Raw(_) => match raw_value::decode(stored) {
                Ok(raw) => (value, expires_at_ms) = (raw.value, raw.expires_at_ms),
                Err(error) => damage = Some(error.to_string()),
            },
            Form::Lock => match LockRecord::decode(stored) {
                Ok(lock) => timestamp = Some(lock.start_ts),
                Err(error) => damage = Some(error.to_string()),
            },
            Form::Version | Form::Record => {}
        }
        let mut line = json!({
            "key": text::to_json(&key, self.hex),
            "value_bytes": value.len(),
            "expires_at_ms": expires_at_ms,
        });
        if let Some(timestamp) = timestamp {
            line["timestamp"] = json!(timestamp);
        }
        if self.values {
            line["value"] = text::to_json(value, self.hex);
        }
        if let Some(damage) = &damage {
            line["damage"] = json!(damage);
        }
        output::print(global.format, &line, || {
            let at = timestamp.map_or(String::new(), |timestamp| format!("\t@{timestamp}"));
            let mut text = format!("{}{at}\t{} bytes", text::show(&key, self.hex), value.len());
            if let Some(expiry) = expires_at_ms {
                text.push_str(&format!("\texpires at {expiry} ms"));
            }
            if self.values {
                text.push_str(&format!("\t{}", text::show(value, self.hex)));
            }
            if let Some(damage) = &damage {
                text.push_str(&format!("\tdamaged: {damage}"));
            }
            text
        })
    }
}
