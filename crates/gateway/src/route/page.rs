//! The parameters of a scan, and its pages.

use std::num::NonZero;

use bytes::Bytes;
use serde::Serialize;
use strata_client::Scan;
use strata_client::txn::Version;

use super::{Call, JSON, only};
use crate::Response;
use crate::document::Document;
use crate::json::{Data, ITEMS_MAX, Text};
use crate::problem::Result;
use crate::query::{Query, invalid};

const ITEMS_DEFAULT: usize = 100;
/// A page ends with the item that reaches this size.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Serialize)]
struct Row {
    key: Data,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<Text<Version>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<NonZero<u64>>,
}

/// A response that is being filled.
pub(super) struct Page {
    /// Asks for one more item than fits, to learn whether a next page exists.
    pub(super) scan: Scan,
    query: Query,
    output: Document,
    items_left: usize,
    last_key: Option<Bytes>,
    /// Whether an item did not fit.
    is_full: bool,
}

impl Page {
    pub(super) fn new(call: &Call) -> Result<Self> {
        let query = &call.query;
        let limit = limit(query)?;
        let mut output = Document::new(&call.gateway.budget);
        output.push(r#"{"items":["#)?;
        Ok(Self {
            scan: Scan {
                limit: Some(limit + 1),
                reverse: query.flag("reverse")?,
                keys_only: query.flag("keys_only")?,
                ..range(query)?
            },
            query: query.clone(),
            output,
            items_left: limit,
            last_key: None,
            is_full: false,
        })
    }

    /// Adds an item, and returns whether it has fit.
    pub(super) fn push(
        &mut self,
        key: Bytes,
        value: Bytes,
        stored: Option<(Version, u64)>,
    ) -> Result<bool> {
        self.is_full = self.items_left == 0 || self.output.len() >= PAGE_BYTES;
        if self.is_full {
            return Ok(false);
        }
        self.items_left -= 1;
        if self.last_key.replace(key.clone()).is_some() {
            self.output.push(",")?;
        }
        self.output.push_json(&Row {
            key: Data(key),
            value: (!self.scan.keys_only).then_some(Data(value)),
            version: stored.map(|(version, _)| Text(version)),
            ttl: stored.and_then(|(_, ttl)| NonZero::new(ttl)),
        })?;
        Ok(true)
    }

    /// Ends the page of the snapshot at `version`, or of raw keys.
    pub(super) fn finish(mut self, version: Option<Version>) -> Result<Response> {
        self.output.push("]")?;
        if let Some(version) = version {
            self.query.set("at", version.to_string());
            self.query.remove("after");
            self.query.remove("wait");
            self.output.push(&format!(r#","version":"{version}""#))?;
        }
        let next = self.last_key.filter(|_| self.is_full).map(|key| {
            match self.scan.reverse {
                true => self.query.set("end", key),
                false => self.query.set("start", only(&key).end),
            }
            Text(self.query)
        });
        self.output.push(r#","next":"#)?;
        self.output.push_json(&next)?;
        self.output.push("}\n")?;
        Ok(self.output.into_response(JSON))
    }
}

/// Returns the maximum number of items in a page of results, from the request's parameter `limit`
/// or else the default.
pub(super) fn limit(query: &Query) -> Result<usize> {
    let expected = format!("a number from 1 to {ITEMS_MAX}");
    let limit = query.get("limit", &expected)?.unwrap_or(ITEMS_DEFAULT);
    if !(1..=ITEMS_MAX).contains(&limit) {
        return Err(invalid("limit", &expected));
    }
    Ok(limit)
}

/// Returns the keys that have the prefix and lie between `start` and `end`.
fn range(query: &Query) -> Result<Scan> {
    let start = query.bytes("start").unwrap_or_default();
    let end = query.bytes("end").unwrap_or_default();
    if !end.is_empty() && end < start {
        return Err(invalid("end", "at least `start`, also in a reverse scan"));
    }
    let prefixed = Scan::prefix(query.bytes("prefix").unwrap_or_default());
    let start = start.max(prefixed.start);
    let end = [end, prefixed.end]
        .into_iter()
        .filter(|end| !end.is_empty())
        .min();
    Ok(Scan::range(
        &start,
        end.map(|end| end.max(start.clone())).unwrap_or_default(),
    ))
}
