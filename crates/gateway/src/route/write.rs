//! Writes of transactional keys, and their conditions.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use serde_json::value::RawValue;
use strata_client::txn::{self, Check, Unmet, Version, Write, Written};
use strata_client::{Refusal, Timestamp, TxnClient};

use super::{Call, JSON, content, no_content, parse_etag, read, with_etag};
use crate::json::{self, Data, ITEMS_MAX, Integer, KEYS_MAX, List, TOO_MANY_KEYS, Text, present};
use crate::problem::{Code, Current, Member, Problem, Result};
use crate::query::invalid;
use crate::{Response, body};

/// A write may keep this much stored data without the budget, and at most this much with it.
const READ_BYTES: Range<usize> = 4 << 10..4 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Transaction {
    get: Option<List<Data, ITEMS_MAX>>,
    check: Option<List<Condition>>,
    put: Option<List<Put>>,
    delete: Option<List<Deletion>>,
    touch: Option<List<Touch>>,
    add: Option<List<Add>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: Data,
    value: Data,
    ttl: Option<Integer<u64>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Touch {
    key: Data,
    ttl: Integer<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Add {
    key: Data,
    by: Integer<i64>,
    min: Option<Integer<i64>>,
    max: Option<Integer<i64>>,
    ttl: Option<Integer<u64>>,
}

/// A key, or an object with a prefix.
struct Deletion(Write);

impl<'de> Deserialize<'de> for Deletion {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Prefixed {
            prefix: Data,
        }
        // An untagged enum would first build a tree of any JSON, which can take ten times its size.
        let text = <&RawValue>::deserialize(input)?.get();
        let key = serde_json::from_str(text).map(|Data(key)| Write::Delete(key));
        let prefix =
            |_| serde_json::from_str(text).map(|Prefixed { prefix }| Write::DeletePrefix(prefix.0));
        key.or_else(prefix).map(Deletion).map_err(|_| {
            serde::de::Error::custom(
                "expected a string, or an object with only `hex` or only `prefix`",
            )
        })
    }
}

/// Converts a TTL in seconds, in which 0 means no expiry.
fn lasting(ttl: Option<Integer<u64>>) -> Option<Duration> {
    ttl.filter(|ttl| ttl.0 > 0)
        .map(|ttl| Duration::from_secs(ttl.0))
}

#[derive(Deserialize)]
#[serde(try_from = "ConditionFields")]
enum Condition {
    Version(Bytes, Option<Version>),
    Lock(Bytes, u64),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionFields {
    key: Option<Data>,
    #[serde(default, deserialize_with = "present")]
    version: Option<Option<Text<Version>>>,
    lock: Option<Data>,
    token: Option<Text<u64>>,
}

impl TryFrom<ConditionFields> for Condition {
    type Error = &'static str;

    fn try_from(fields: ConditionFields) -> Result<Self, Self::Error> {
        match (fields.key, fields.version, fields.lock, fields.token) {
            (Some(key), Some(version), None, None) => {
                Ok(Self::Version(key.0, version.map(|text| text.0)))
            }
            (None, None | Some(None), Some(key), Some(token)) => Ok(Self::Lock(key.0, token.0)),
            _ => Err("a check needs either `key` and `version`, or `lock` and `token`"),
        }
    }
}

impl Condition {
    fn key(&self) -> &Bytes {
        let (Self::Version(key, _) | Self::Lock(key, _)) = self;
        key
    }

    async fn into_check(self, client: &TxnClient) -> Result<Check> {
        Ok(match self {
            Self::Lock(key, token) => Check::Lock { key, token },
            Self::Version(key, None) => Check::Version {
                key,
                committed: None,
            },
            Self::Version(key, Some(version)) => {
                let is_known = client.history(version.timestamp()).await?.contains(version);
                // Nothing commits at timestamp 0, so a version of another history fails its check.
                let committed = if is_known {
                    version.timestamp()
                } else {
                    Timestamp::from_version(0)
                };
                Check::Version {
                    key,
                    committed: Some(committed),
                }
            }
        })
    }
}

pub(super) async fn put(call: &Call<'_>) -> Result<Response> {
    let ttl = lasting(call.query.get("ttl", "a number of seconds")?);
    let writes = [Write::Put(call.key.clone(), call.body.clone(), ttl)];
    let (version, ..) = commit(call, header_conditions(call)?, &writes).await?;
    Ok(with_etag(no_content(), version))
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    commit(
        call,
        header_conditions(call)?,
        &[Write::Delete(call.key.clone())],
    )
    .await?;
    Ok(no_content())
}

fn header_conditions(call: &Call) -> Result<Vec<Condition>> {
    let mut conditions = Vec::new();
    for tag in call.headers.get_all(IF_MATCH) {
        let version = tag
            .to_str()
            .ok()
            .and_then(parse_etag)
            .ok_or_else(|| invalid("If-Match", "one version in double quotes, as in ETag"))?;
        conditions.push(Condition::Version(call.key.clone(), Some(version)));
    }
    for tag in call.headers.get_all(IF_NONE_MATCH) {
        if tag != "*" {
            return Err(invalid("If-None-Match", "*"));
        }
        conditions.push(Condition::Version(call.key.clone(), None));
    }
    if conditions.len() > 1 {
        return Err(Code::Invalid.because("a write takes only one `If-Match` or `If-None-Match`"));
    }
    Ok(conditions)
}

pub(super) async fn transaction(call: &Call<'_>) -> Result<Response> {
    let Transaction {
        get,
        check,
        put,
        delete,
        touch,
        add,
    } = body::parse(&call.body)?;
    if let Some(List(keys)) = get {
        if check.is_some() || put.is_some() || delete.is_some() || touch.is_some() || add.is_some()
        {
            return Err(invalid("get", "the only field of its request"));
        }
        return read::list(call, keys.into_iter().map(|key| key.0).collect()).await;
    }
    if call.query.bytes("at").is_some() {
        return Err(invalid("at", "used only with `get`"));
    }
    let conditions = Vec::from_iter(items(check));
    let mut writes =
        Vec::from_iter(items(put).map(|put| Write::Put(put.key.0, put.value.0, lasting(put.ttl))));
    writes.extend(items(delete).map(|deletion| deletion.0));
    for Touch { key, ttl } in items(touch) {
        let ttl = lasting(Some(ttl)).ok_or_else(|| invalid("ttl", "at least 1 in `touch`"))?;
        writes.push(Write::Touch(key.0, ttl));
    }
    writes.extend(items(add).map(
        |Add {
             key,
             by,
             min,
             max,
             ttl,
         }| {
            let [min, max] = [min, max].map(|bound| bound.map(|bound| bound.0));
            let (by, ttl) = (by.0, lasting(ttl));
            Write::Add(key.0, txn::Add { by, min, max, ttl })
        },
    ));
    if writes.is_empty() {
        return Err(Code::Invalid
            .because("the request needs `get`, or a key in `put`, `delete`, `touch` or `add`"));
    }
    let mut keys = BTreeSet::from_iter(writes.iter().filter_map(Write::key));
    keys.extend(conditions.iter().map(Condition::key));
    if keys.len() > KEYS_MAX {
        return Err(Code::TooLarge.because(TOO_MANY_KEYS));
    }
    let (version, sums, deleted) = commit(call, conditions, &writes).await?;
    let mut body = json!({ "version": Text(version) });
    if !sums.is_empty() {
        body["sums"] = json!(sums);
    }
    // JavaScript rounds such numbers.
    if sums.iter().any(|sum| sum.unsigned_abs() > 1 << 53) {
        body["sums_str"] = sums.iter().map(i64::to_string).collect();
    }
    if writes.iter().any(|write| write.key().is_none()) {
        body["deleted"] = deleted.into();
    }
    Ok(content(JSON, json::line(&body)))
}

fn items<T>(list: Option<List<T>>) -> impl Iterator<Item = T> {
    list.into_iter().flat_map(|list| list.0)
}

/// Returns the commit's version, its sums, and the number of keys that it has deleted by prefix.
async fn commit(
    call: &Call<'_>,
    conditions: Vec<Condition>,
    writes: &[Write],
) -> Result<(Version, Vec<i64>, usize)> {
    let client = call.clients().await?.txn;
    let mut checks = Vec::new();
    for condition in conditions {
        checks.push(condition.into_check(&client).await?);
    }
    match write(call, &client, &checks, writes).await? {
        Written::Failed(unmet) => Err(explain(&client, &checks, writes, unmet).await?),
        Written::Committed { ts, sums, deleted } => {
            match client.history(ts).await {
                Ok(history) => Ok((history.version(ts), sums, deleted)),
                // Any other code would promise that nothing was written.
                Err(error) => Err(Code::Unknown
                    .because(format!("committed, but the version is unknown: {error}"))),
            }
        }
    }
}

/// Writes within the budget. A short request can renew large values, or delete many keys.
async fn write(
    call: &Call<'_>,
    client: &TxnClient,
    checks: &[Check],
    writes: &[Write],
) -> Result<Written> {
    let reads = writes
        .iter()
        .any(|write| !matches!(write, Write::Put(..) | Write::Delete(_)));
    let (mut reservation, mut bytes_max) = (call.gateway.budget.reservation(), READ_BYTES.start);
    loop {
        match client.write_within(checks, writes, bytes_max).await {
            Err(error)
                if reads
                    && error.refusal() == Some(Refusal::TooLarge)
                    && bytes_max < READ_BYTES.end =>
            {
                bytes_max = READ_BYTES.end.min(bytes_max * 32);
                // As for a request's body, the commit makes a copy.
                reservation.resize(2 * bytes_max)?;
            }
            written => return Ok(written?),
        }
    }
}

/// Lists each unmet condition by its index in the request's own list, with what it has found.
async fn explain(
    client: &TxnClient,
    checks: &[Check],
    writes: &[Write],
    unmet: Vec<Unmet>,
) -> Result<Problem> {
    let [mut failed, mut failed_touch, mut failed_add] = [const { Vec::new() }; 3];
    let mut current = Vec::new();
    for Unmet {
        index,
        committed,
        value,
    } in unmet
    {
        let key = match checks.get(index) {
            Some(Check::Version { key, .. } | Check::Lock { key, .. }) => {
                failed.push(index);
                key
            }
            None => {
                let (write, earlier) = writes[..=index - checks.len()]
                    .split_last()
                    .expect("it is not empty");
                let list = match write {
                    Write::Touch(..) => &mut failed_touch,
                    _ => &mut failed_add,
                };
                let is_alike = |other: &&Write| discriminant(*other) == discriminant(write);
                list.push(earlier.iter().filter(is_alike).count());
                write.key().expect("a prefix has no condition")
            }
        };
        let mut item = Current {
            key: Data(key.clone()),
            value: Some(None),
            version: None,
        };
        if let Some(committed) = committed {
            item.version = Some(Text(client.history(committed).await?.version(committed)));
            item.value = value.map(|value| Some(Data(value)));
        }
        current.push(item);
    }
    Ok(Code::CheckFailed
        .because("a condition does not hold, so nothing was written")
        .with(Member::Checks {
            failed,
            failed_touch,
            failed_add,
            current,
        }))
}
