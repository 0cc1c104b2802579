//! The parameters of a URL, which may be any bytes.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::problem::{Code, Problem, Result};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'/');

/// Decodes a part of a URL. A stray `%` is refused, because it suggests a key that was not encoded.
pub(crate) fn decode(name: &str, text: &str) -> Result<Bytes> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err(invalid(
            name,
            "percent-encoded, with %25 for a percent sign",
        ));
    }
    Ok(percent_decode_str(text).collect())
}

pub(crate) fn invalid(name: &str, expected: &str) -> Problem {
    Code::Invalid.because(format!("`{name}` must be {expected}"))
}

/// Parameters by name. It is displayed with its `?`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Query(BTreeMap<&'static str, Bytes>);

impl Query {
    /// Parses a query, in which only the space-separated `names` may occur, once each.
    pub(crate) fn parse(text: &str, names: &'static str) -> Result<Self> {
        if text.starts_with('?') {
            return Err(
                Code::Invalid.because("the URL has `??`: a page's `next` already begins with `?`")
            );
        }
        let mut query = Self::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(name) = names.split(' ').find(|known| *known == name) else {
                return Err(Code::Invalid.because(format!(
                    "unknown parameter `{name}`: this request takes {}",
                    names.replace(' ', ", ")
                )));
            };
            if query
                .0
                .insert(name, decode(name, &value.replace('+', " "))?)
                .is_some()
            {
                return Err(invalid(name, "given only once"));
            }
        }
        Ok(query)
    }

    pub(crate) fn bytes(&self, name: &str) -> Option<Bytes> {
        self.0.get(name).cloned()
    }

    /// Parses a parameter. `expected` describes a valid one.
    pub(crate) fn get<T: FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        let parse = |value: &Bytes| str::from_utf8(value).ok()?.parse().ok();
        self.0
            .get(name)
            .map(|value| parse(value).ok_or_else(|| invalid(name, expected)))
            .transpose()
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool> {
        Ok(self.get(name, "true or false")?.unwrap_or(false))
    }

    pub(crate) fn set(&mut self, name: &'static str, value: impl Into<Bytes>) {
        self.0.insert(name, value.into());
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }
}

impl fmt::Display for Query {
    fn fmt(&self, output: &mut fmt::Formatter) -> fmt::Result {
        for (index, (name, value)) in self.0.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            write!(
                output,
                "{separator}{name}={}",
                percent_encode(value, ESCAPED)
            )?;
        }
        Ok(())
    }
}
