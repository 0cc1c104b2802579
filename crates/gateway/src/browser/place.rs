//! The parameters of a page, and the form, heading and links that lead to other pages.
//!
//! A key may be any bytes, but a form's field holds only text. Fields and links therefore use the
//! notation in which the pages show keys, with `\xNN` for a byte and `\\` for a backslash.

use maud::{Html, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use strata_client::Timestamp;
use strata_keys::text::{printable, unescape};

use crate::html::{BROWSER_PATH, when};
use crate::query::Query;

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'/');
/// The heading of a key browser page links to each folder that contains the key, up to this many.
/// Each link's URL repeats a prefix of the key, so a key with many slashes would otherwise make the
/// page very large.
const FOLDERS_LINKED_MAX: usize = 12;

#[derive(Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Key(pub(super) Vec<u8>);

impl TryFrom<String> for Key {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        unescape(text.as_bytes(), b"").map(Key)
    }
}

/// The query parameters of a key browser page, which select the key or prefix that it shows. An
/// empty parameter counts as absent.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Place {
    pub(super) keyspace: String,
    /// The earlier time as of which the page shows the keys, in any form that the HTTP API accepts.
    /// Empty for the present.
    pub(super) at: String,
    pub(super) key: Key,
    pub(super) prefix: Key,
    /// The key at which to continue, if a folder's list of keys has several pages.
    pub(super) start: Key,
    /// Which kind of keys the page shows: `raw` or `txn`. If it is empty, a folder's page lists
    /// both kinds, and a key's page shows the transactional key.
    pub(super) kind: String,
    /// Whether to show the prefix's history instead of its keys.
    pub(super) history: bool,
}

impl Place {
    /// Returns the query parameters for the page's keyspace and time, which the page passes on in
    /// its links and to the API's routes.
    fn scope(&self) -> [(&'static str, &[u8]); 2] {
        [
            ("keyspace", self.keyspace.as_bytes()),
            ("at", self.at.as_bytes()),
        ]
    }

    /// Returns the parameters with which the API's routes read this page's keys.
    pub(super) fn api_query(&self) -> Query {
        let prefix = self
            .key
            .0
            .is_empty()
            .then_some(("prefix", &self.prefix.0[..]));
        let mut query = Query::default();
        for (name, value) in self.scope().into_iter().chain(prefix) {
            if !value.is_empty() {
                query.set(name, value.to_vec());
            }
        }
        query
    }

    /// Returns the URL of another key browser page, for the same keyspace and time as this page.
    pub(super) fn link(&self, parameters: &[(&str, &[u8])]) -> String {
        link(&[&self.scope(), parameters].concat())
    }

    /// Returns the URL of the key browser's page for the folder `prefix`. If the current page shows
    /// a history of commits, so does the linked one. Otherwise, it lists the folder's keys.
    pub(super) fn folder_link(&self, prefix: &[u8]) -> String {
        self.link(&[("prefix", prefix), ("history", flag(self.history))])
    }

    /// Returns the URL of a key browser page that shows the current page's key or prefix as of the
    /// time `at`.
    pub(super) fn link_at(&self, at: &str, history: bool) -> String {
        link(&[
            ("keyspace", self.keyspace.as_bytes()),
            ("key", &self.key.0),
            ("prefix", &self.prefix.0),
            ("history", flag(history)),
            ("at", at.as_bytes()),
        ])
    }

    /// Returns the key that the page shows or, for a folder's page, its prefix.
    pub(super) fn path(&self) -> &[u8] {
        match self.key.0.as_slice() {
            [] => &self.prefix.0,
            key => key,
        }
    }

    pub(super) fn form(&self) -> Html {
        html! {
            form action=(BROWSER_PATH) role="search" {
                label.wide { "Key or prefix" input name="prefix" value=(printable(self.path())); }
                label { "Keyspace" input name="keyspace" value=(self.keyspace) placeholder="none (API v1)"; }
                label { "Time" input name="at" value=(self.at) placeholder="now, or -10m"; }
                button { "Show" }
            }
        }
    }

    /// Renders the heading of a key browser page: its key or prefix, in which each folder is a link
    /// to that folder's page.
    pub(super) fn heading(&self) -> Html {
        let path = self.path();
        let slashes = (1..=path.len()).filter(|end| path[end - 1] == b'/');
        let ends = Vec::from_iter([0].into_iter().chain(slashes.take(FOLDERS_LINKED_MAX)));
        let timestamp = self.at.split('-').next().and_then(|it| it.parse().ok());
        html! {
            h1 {
                a.root href=(self.folder_link(b"")) { "All keys" }
                @for pair in ends.windows(2) {
                    a href=(self.folder_link(&path[..pair[1]])) { bdi { (printable(&path[pair[0]..pair[1]])) } }
                }
                bdi { (printable(&path[ends[ends.len() - 1]..])) }
            }
            @if !self.at.is_empty() {
                p.past {
                    "As it was at "
                    @if let Some(timestamp) = timestamp { (when(Timestamp::from_version(timestamp).physical as u64)) } @else { (self.at) }
                    ". " a href=(self.link_at("", self.history)) { "Return to the present" }
                }
            }
        }
    }

    /// Renders the two tabs of a folder's page, which switch between its keys and its history of
    /// commits.
    pub(super) fn tabs(&self) -> Html {
        html! {
            nav {
                @for (name, history) in [("Keys", false), ("History and deleted keys", true)] {
                    a href=(self.link_at(&self.at, history)) aria-current=(history == self.history) { (name) }
                }
            }
        }
    }
}

fn flag(is_set: bool) -> &'static [u8] {
    if is_set { b"true" } else { b"" }
}

/// Returns the URL of the key browser's page with these query parameters.
pub fn link(parameters: &[(&str, &[u8])]) -> String {
    let as_text = |&(name, value)| (name, printable(value));
    format!(
        "{BROWSER_PATH}?{}",
        query(&Vec::from_iter(parameters.iter().map(as_text)))
    )
}

/// Formats names and values as the query string of a URL. Parameters with an empty value are
/// omitted.
pub(super) fn query(parameters: &[(&str, impl AsRef<[u8]>)]) -> String {
    let given = parameters
        .iter()
        .filter(|(_, value)| !value.as_ref().is_empty());
    let pairs =
        given.map(|(name, value)| format!("{name}={}", percent_encode(value.as_ref(), ENCODED)));
    Vec::from_iter(pairs).join("&")
}
