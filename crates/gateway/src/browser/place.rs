//! The parameters of a page, and the form, heading and links that lead to other pages.
//!
//! A key may be any bytes, but a form's field holds only text. Fields and links therefore use the
//! notation in which the pages show keys, with `\xNN` for a byte and `\\` for a backslash.

use maud::{Html, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Deserializer};
use strata_client::Timestamp;
use strata_client::internal::moment::Moment;
use strata_client::txn::Time;
use strata_keys::text::{abbreviated, printable, unescape};

use crate::html::{BROWSER_URL, when};
use crate::parse_moment;
use crate::query::Query;

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'/');
/// The heading of a key browser page links to each folder that contains the key, up to this many.
/// Each link's URL repeats a prefix of the key, so a key with many slashes would otherwise make the
/// page very large.
const FOLDERS_LINKED_MAX: usize = 12;
/// Maximum number of keyspaces that a page links to. The form opens any other.
const KEYSPACES_LINKED_MAX: usize = 200;

#[derive(Default, Deserialize)]
#[serde(from = "String")]
pub(super) struct Key(pub(super) Vec<u8>);

impl From<String> for Key {
    /// Text that no page would show, such as `C:\temp`, stands for itself.
    fn from(text: String) -> Self {
        let unpaired = text.replace(r"\\", "");
        let is_notation = (unpaired.split('\\').skip(1)).all(|rest| rest.starts_with('x'));
        let bytes = unescape(text.as_bytes(), b"").ok().filter(|_| is_notation);
        Key(bytes.unwrap_or(text.into()))
    }
}

/// Reads the form's time, in which `now` means the same as an empty field.
fn time<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    Ok(match String::deserialize(input)?.trim() {
        text if text.eq_ignore_ascii_case("now") => String::new(),
        text => text.to_owned(),
    })
}

/// The query parameters of a key browser page, which select the key or prefix that it shows. An
/// empty parameter counts as absent.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Place {
    pub(super) keyspace: String,
    /// The earlier time as of which the page shows the keys, in any form that the HTTP API accepts.
    /// Empty for the present.
    #[serde(deserialize_with = "time")]
    pub(super) at: String,
    /// If given, the page compares the key's value at this time with that at `at`.
    pub(super) since: String,
    pub(super) key: Key,
    pub(super) prefix: Key,
    /// The key at which to continue, if a folder's list of keys has several pages. It omits the
    /// prefix, because a URL has no room for two long binary keys.
    pub(super) start: Key,
    /// The key before which the list ends, if the viewer has gone back by a page. It omits the
    /// prefix too.
    pub(super) end: Key,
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
            ("since", self.since.as_bytes()),
        ])
    }

    /// Returns the key that the page shows or, for a folder's page, its prefix.
    pub(super) fn path(&self) -> &[u8] {
        match self.key.0.as_slice() {
            [] => &self.prefix.0,
            key => key,
        }
    }

    /// Names the page's keyspace.
    pub(super) fn space(&self) -> String {
        match self.keyspace.as_str() {
            "" => "API v1".to_owned(),
            name => format!("keyspace {name}"),
        }
    }

    pub(super) fn title(&self) -> String {
        let subject = if self.history { "History of " } else { "" };
        match self.path() {
            [] => format!("{subject}{}", self.space()),
            path => format!("{subject}{} in {}", abbreviated(path), self.space()),
        }
    }

    /// Renders the links that look for the page's key or prefix in API v1, or in one of these keyspaces.
    pub(super) fn keyspaces(&self, names: &[String]) -> Html {
        let to = |name: &str, label: &str| {
            let url = link(&[
                ("keyspace", name.as_bytes()),
                ("prefix", self.path()),
                ("at", self.at.as_bytes()),
            ]);
            html! { " " a href=(url) aria-current=(name == self.keyspace) { (label) } }
        };
        html! {
            @if !names.is_empty() {
                p.keyspaces {
                    "Keyspaces:" (to("", "none (API v1)"))
                    @for name in names.iter().take(KEYSPACES_LINKED_MAX) { (to(name, name)) }
                    @if names.len() > KEYSPACES_LINKED_MAX { " and more" }
                }
            }
        }
    }

    pub(super) fn form(&self) -> Html {
        html! {
            form action=(BROWSER_URL) role="search" {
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
        html! {
            h1 {
                a.root href=(self.folder_link(b"")) { "All keys" }
                @for pair in ends.windows(2) {
                    a href=(self.folder_link(&path[..pair[1]])) { bdi { (printable(&path[pair[0]..pair[1]])) } }
                }
                bdi { (printable(&path[ends[ends.len() - 1]..])) }
            }
            @if let Some(at) = moment(&self.at) {
                p.past {
                    "As it was " (at) ". " a href=(self.link_at("", self.history)) { "Return to the present" }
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

/// Renders a time of the API as a phrase, such as "10m ago". Returns `None` if it is empty or invalid.
pub(super) fn moment(text: &str) -> Option<Html> {
    let timestamp = match parse_moment(text).map(Moment::literal)? {
        Time::At(version) => Timestamp::from_version(version),
        Time::Ago(_) => return Some(html! { (text.trim_prefix('-')) " ago" }),
    };
    Some(html! { "at " (when(timestamp.physical as u64)) })
}

fn flag(is_set: bool) -> &'static [u8] {
    if is_set { b"true" } else { b"" }
}

/// Returns the URL of the key browser's page with these query parameters.
pub fn link(parameters: &[(&str, &[u8])]) -> String {
    let as_text = |&(name, value)| (name, printable(value));
    format!(
        "{BROWSER_URL}?{}",
        query(&Vec::from_iter(parameters.iter().map(as_text)))
    )
}

/// Returns the URL that the form opens for this text in its field *Key or prefix*.
pub fn search_link(text: &str) -> String {
    link(&[("prefix", &Key::from(text.to_owned()).0)])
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_keys_are_unescaped_only_in_the_notation_of_the_pages() {
        for (typed, key) in [
            (r"C:\dir", &br"C:\dir"[..]),
            (r"C:\temp\new", br"C:\temp\new"),
            (r"C:\xml\", br"C:\xml\"),
            (r"C:\\temp", br"C:\temp"),
            (r"\xff\\\x0a", b"\xff\\\n"),
        ] {
            assert_eq!(Key::from(typed.to_owned()).0, key, "{typed}");
        }
    }

    #[test]
    fn each_form_of_a_time_is_announced_as_that_time() {
        let timestamp = 1_799_183_494_000_u64 << 18;
        for (text, expected) in [
            ("2027-01-05T21:11:34Z", ">05 Jan 21:11:34 UTC<"),
            ("2027-01-05T23:11:34+02:00", "05 Jan 2027 21:11:34"),
            (&timestamp.to_string(), "05 Jan 2027 21:11:34"),
            (
                &format!("{timestamp}-0123456789abcdef"),
                "05 Jan 2027 21:11:34",
            ),
            ("-10m", "10m ago"),
        ] {
            let shown = moment(text).unwrap().into_string();
            assert!(shown.contains(expected), "{text}: {shown}");
        }
        assert!(moment("").is_none() && moment("2027-soon").is_none());
    }
}
