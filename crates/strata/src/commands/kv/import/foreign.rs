//! Reads the rows that come from Redis, etcd and Consul.
//!
//! Some of their keys must not be imported. One that has expired would come back, and one with a lease
//! of etcd would last for ever, because an export does not say when the lease ends.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::args::Dialect;
use crate::commands::kv::rows::{self, Row};
use crate::{output, text};

/// The fields in which a row of Redis can have its expiry: in seconds, in milliseconds, or as a Unix time.
pub const EXPIRY_FIELDS: [&str; 3] = ["ttl", "pttl", "expires_at"];
/// The error for a row with none or several of them.
pub const ONE_EXPIRY: &str = "--dialect redis needs exactly one of ttl, pttl and expires_at";
/// As seconds, this Unix time is in the year 5138. A higher one is in a smaller unit.
const UNIX_SECONDS_MAX: i64 = 100_000_000_000;
/// Maximum number of keys that warnings name.
const NAMED_MAX: u64 = 10;

/// A row, `None` if it is skipped, or the reason why it is invalid.
pub type Parsed = Result<Option<Row>, String>;

/// Converts rows, and counts those that lose something.
pub struct Foreign {
    dialect: Dialect,
    affected: u64,
}

#[derive(Deserialize)]
struct Encoded {
    key: String,
    /// etcd omits an empty value.
    value: Option<String>,
    #[serde(default)]
    lease: i64,
    /// Only Consul has it, in every row.
    flags: Option<u64>,
}

impl Foreign {
    /// Returns `None` unless the dialect is that of a key-value store.
    pub fn of(dialect: Option<Dialect>) -> Option<Self> {
        let dialect = dialect.filter(|it| !matches!(it, Dialect::Postgres | Dialect::Mysql))?;
        Some(Self {
            dialect,
            affected: 0,
        })
    }

    /// Parses a JSON object.
    pub fn parse(&mut self, object: &[u8], hex: bool) -> Parsed {
        let invalid = |error| format!("not a row of this --dialect ({error})");
        if self.dialect == Dialect::Redis {
            let mut fields: BTreeMap<String, &RawValue> =
                serde_json::from_slice(object).map_err(invalid)?;
            let expiries = EXPIRY_FIELDS.map(|name| Some((name, fields.remove(name)?.get())));
            let [(name, cell)] = Vec::from_iter(expiries.into_iter().flatten())[..] else {
                return Err(ONE_EXPIRY.into());
            };
            let rest = serde_json::to_vec(&fields).map_err(invalid)?;
            return self.expiring(rows::parse_json(&rest, hex), name, cell.trim_matches('"'));
        }
        let row: Encoded = serde_json::from_slice(object).map_err(invalid)?;
        let key = match (self.dialect, row.flags) {
            (Dialect::Etcd, _) => decode("key", &row.key)?,
            (_, Some(_)) => row.key.into(),
            (_, None) => return Err("it has no flags, so it is not from `consul kv export`".into()),
        };
        let value = decode("value", &row.value.unwrap_or_default())?;
        if row.lease != 0 {
            self.warn(&key, "is skipped, because it has a lease");
            return Ok(None);
        }
        if let Some(flags @ 1..) = row.flags {
            self.warn(&key, &format!("is imported without its flags, {flags}"));
        }
        Ok(Some(Row {
            key,
            value,
            ttl_seconds: 0,
        }))
    }

    /// Gives a row of Redis the expiry in its field `name`. A key that has vanished during the export has
    /// no value, so an expired row may be invalid.
    pub fn expiring(&mut self, row: Result<Row, String>, name: &str, cell: &str) -> Parsed {
        // Redis prints no fractions, so a point may separate thousands. But some programs append `.0`.
        let number = match cell.trim() {
            "" | "null" => Some(-1),
            text => text.trim_suffix(".0").parse::<i64>().ok(),
        };
        let left = match (name, number) {
            (_, Some(-1)) => return row.map(Some),
            (_, None | Some(..-2)) => {
                return Err(format!("{name} must be -1, -2, or a whole number from 0"));
            }
            ("ttl", Some(seconds)) => seconds,
            ("pttl", Some(ms)) => ms.saturating_add(999) / 1000,
            (_, Some(time @ ..UNIX_SECONDS_MAX)) => time - Timestamp::now().as_second(),
            _ => {
                return Err(format!(
                    "{name} must be in seconds, as EXPIRETIME prints it"
                ));
            }
        };
        let Ok(ttl_seconds @ 1..) = u64::try_from(left) else {
            self.affected += 1;
            return Ok(None);
        };
        Ok(Some(Row {
            ttl_seconds,
            ..row?
        }))
    }

    fn warn(&mut self, key: &[u8], what: &str) {
        self.affected += 1;
        if self.affected <= NAMED_MAX {
            output::note(&format!("warning: {} {what}", text::escape(key)));
        }
    }

    /// Returns what the user should know about the rows that were read.
    pub fn note(&self, file: &str) -> Option<String> {
        let keys = output::count(self.affected, "key");
        (self.affected > 0).then(|| match self.dialect {
            Dialect::Redis => format!("{file}: skipped {keys} that had expired"),
            Dialect::Etcd => format!(
                "warning: {file}: skipped {keys} with a lease; to keep such keys for ever, \
                 import the output of jq 'del(.kvs[].lease)'"
            ),
            _ => format!("warning: {file}: dropped the flags of {keys}"),
        })
    }
}

fn decode(name: &str, text: &str) -> Result<Bytes, String> {
    let bytes = BASE64_STANDARD.decode(text);
    Ok(bytes
        .map_err(|_| format!("the {name} is not base64"))?
        .into())
}

/// Checks the output of `etcdctl get -w json`, with an empty array in place of its keys.
///
/// # Errors
/// It is something else, or lacks keys.
pub fn check_etcd(envelope: &[u8]) -> Result<(), String> {
    let found: serde_json::Value = serde_json::from_slice(envelope).unwrap_or_default();
    if !found["header"].is_object() {
        return Err("it is not one whole output of `etcdctl get -w json`".into());
    }
    if found["more"] == true || !found["kvs"].is_array() && found["count"].as_u64() > Some(0) {
        return Err("it lacks keys: export them without --limit and --count-only".into());
    }
    Ok(())
}

/// Checks that the first rows of etcd have values.
///
/// # Errors
/// None has. An export with `--keys-only` would otherwise blank all its keys.
pub fn check_values(head: &[u8]) -> Result<(), String> {
    let head = String::from_utf8_lossy(head);
    if head.contains(r#""version""#) && !head.contains(r#""value""#) {
        return Err(
            "it has no values: export it without --keys-only, or if they are all empty, \
            import the output of jq '.kvs[].value //= \"\"'"
                .into(),
        );
    }
    Ok(())
}
