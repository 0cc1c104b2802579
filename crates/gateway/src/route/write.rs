//! Writes of transactional keys, and their conditions.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use serde::Deserialize;
use serde_json::json;
use strata_client::internal::write_or_report;
use strata_client::txn::{Check, Conditional, Version};
use strata_client::{Timestamp, TxnClient};

use super::{Call, JSON, content, no_content, parse_etag, read, with_etag};
use crate::json::{self, Data, ITEMS_MAX, KEYS_MAX, List, TOO_MANY_KEYS, Text, present};
use crate::problem::{Code, Current, Member, Result};
use crate::query::invalid;
use crate::{Response, body};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Transaction {
    get: Option<List<Data, ITEMS_MAX>>,
    check: Option<List<Condition>>,
    put: Option<List<Put>>,
    delete: Option<List<Data>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: Data,
    value: Data,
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
    let writes = [(call.key.clone(), Some(call.body.clone()))];
    let version = commit(call, header_conditions(call)?, &writes).await?;
    Ok(with_etag(no_content(), version))
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    commit(call, header_conditions(call)?, &[(call.key.clone(), None)]).await?;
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
    } = body::parse(&call.body)?;
    if let Some(List(keys)) = get {
        if check.is_some() || put.is_some() || delete.is_some() {
            return Err(invalid("get", "the only field of its request"));
        }
        return read::list(call, keys.into_iter().map(|key| key.0).collect()).await;
    }
    if call.query.bytes("at").is_some() {
        return Err(invalid("at", "used only with `get`"));
    }
    let conditions = items(check);
    let mut writes = Vec::from_iter(
        items(put)
            .into_iter()
            .map(|put| (put.key.0, Some(put.value.0))),
    );
    writes.extend(items(delete).into_iter().map(|key| (key.0, None)));
    if writes.is_empty() {
        return Err(Code::Invalid.because("the request needs `get`, or a key in `put` or `delete`"));
    }
    let mut keys = BTreeSet::from_iter(writes.iter().map(|(key, _)| key));
    keys.extend(conditions.iter().map(Condition::key));
    if keys.len() > KEYS_MAX {
        return Err(Code::TooLarge.because(TOO_MANY_KEYS));
    }
    let version = commit(call, conditions, &writes).await?;
    Ok(content(
        JSON,
        json::line(&json!({ "version": Text(version) })),
    ))
}

fn items<T>(list: Option<List<T>>) -> Vec<T> {
    list.map(|list| list.0).unwrap_or_default()
}

async fn commit(
    call: &Call<'_>,
    conditions: Vec<Condition>,
    writes: &[(Bytes, Option<Bytes>)],
) -> Result<Version> {
    let client = call.clients().await?.txn;
    let mut checks = Vec::new();
    for condition in conditions {
        checks.push(condition.into_check(&client).await?);
    }
    let (outcome, mut found) = write_or_report(&client, &checks, writes).await?;
    match outcome {
        Conditional::Failed(failed) => {
            let mut current = Vec::new();
            for index in &failed {
                let (Check::Version { key, .. } | Check::Lock { key, .. }) = &checks[*index];
                let mut item = Current {
                    key: Data(key.clone()),
                    value: Some(None),
                    version: None,
                };
                if let Some((committed, value)) = found.remove(index) {
                    item.version = Some(Text(client.history(committed).await?.version(committed)));
                    item.value = value.map(|value| Some(Data(value)));
                }
                current.push(item);
            }
            Err(Code::CheckFailed
                .because("a condition does not hold, so nothing was written")
                .with(Member::Checks { failed, current }))
        }
        Conditional::Committed(timestamp) => {
            match client.history(timestamp).await {
                Ok(history) => Ok(history.version(timestamp)),
                // Any other code would promise that nothing was written.
                Err(error) => Err(Code::Unknown
                    .because(format!("committed, but the version is unknown: {error}"))),
            }
        }
    }
}
