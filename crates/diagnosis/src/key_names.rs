//! Turns region boundaries and sampled keys back into the keys that applications use.
//!
//! A boundary belongs to no key space, and nothing records which part of a key is its application's
//! prefix. Both are inferred from the bytes, so the results are only for display.

use std::collections::BTreeMap;

use strata_access::DEFAULT_KEYSPACE;
use strata_keys::text::{abbreviated, shown};
use strata_keys::{Mode, PREFIX_BYTES, Space, memcomparable};
use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::{AccessPolicy, UsageReport};

/// Keys in a summary are truncated to this length, which is enough to recognise them.
pub const KEY_BYTES_MAX: usize = 64;
/// Maximum number of digits in a part of a key that is shown as an application's prefix. A longer
/// number probably identifies a record (`user1234/`), and not an application (`app2/`).
const NAME_DIGITS_MAX: usize = 2;

/// A key or a prefix, as its application writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserKey {
    /// The ID of its API v2 keyspace, and `raw` or `txn`.
    keyspace: Option<(u32, &'static str)>,
    bytes: Vec<u8>,
}

impl UserKey {
    /// Decodes a key that has the form of a region boundary, and may have been truncated.
    pub fn decode(boundary: &[u8], space: Option<Space>) -> Self {
        let plain = match space {
            Some(Space::RawV1) => None,
            _ if boundary.len() == KEY_BYTES_MAX => memcomparable::decode_truncated(boundary),
            _ => memcomparable::decode_exact(boundary),
        };
        let Some(plain) = plain else {
            return UserKey {
                keyspace: None,
                bytes: boundary.to_vec(),
            };
        };
        let space = space.unwrap_or_else(|| likely_space(&plain));
        let (id, bytes) = space.user_key(&plain);
        let mode = if space == Space::RawV2 { "raw" } else { "txn" };
        UserKey {
            keyspace: id.map(|id| (id, mode)),
            bytes: bytes.to_vec(),
        }
    }

    /// Returns whether this prefix says nothing about its keys.
    pub fn is_empty(&self) -> bool {
        self.keyspace.is_none() && self.bytes.is_empty()
    }

    /// Returns the longest prefix of both keys.
    pub fn common_prefix(mut self, other: &UserKey) -> Self {
        if self.keyspace != other.keyspace {
            return UserKey::default();
        }
        let pairs = self.bytes.iter().zip(&other.bytes);
        let length = pairs.take_while(|(left, right)| left == right).count();
        self.bytes.truncate(length);
        self
    }

    /// Returns the prefix of up to `depth` names. A name is the keyspace, or a word that ends with
    /// punctuation. Without any name, the prefix is the leading letters, or else the first byte.
    pub fn prefix(&self, depth: usize) -> Self {
        let text = self
            .bytes
            .utf8_chunks()
            .next()
            .map_or("", |chunk| chunk.valid());
        let is_separator = |character: char| character.is_ascii_punctuation() || character == ' ';
        let mut length = 0;
        for name in usize::from(self.keyspace.is_some())..depth {
            let word = text[length..].trim_start_matches(is_separator);
            let number = word.trim_start_matches(char::is_alphabetic);
            let rest = number.trim_start_matches(|digit: char| digit.is_ascii_digit());
            if number.len() - rest.len() > NAME_DIGITS_MAX || !rest.starts_with(is_separator) {
                if name == 0 {
                    // A name at the start of a key may be followed by binary data instead of
                    // punctuation. For example, the JuiceFS key `vol2\xfdA` has the prefix `vol2`.
                    let is_name = rest.is_empty()
                        && text.len() < self.bytes.len()
                        && number.len() <= NAME_DIGITS_MAX;
                    length = (text.len() - if is_name { 0 } else { number.len() }).max(1);
                }
                break;
            }
            length = text.len() - rest.len() + 1;
        }
        UserKey {
            keyspace: self.keyspace,
            bytes: self.bytes.iter().take(length).copied().collect(),
        }
    }
}

/// Returns the space in which a decoded boundary is shown.
fn likely_space(plain: &[u8]) -> Space {
    match (Mode::of(plain), plain.get(1..PREFIX_BYTES)) {
        // A key of API v2 starts with `r` or `x`, but so can a key of API v1, such as `rabbit`.
        // Assume API v2 only if the next three bytes, the keyspace ID, do not look like text.
        (Some(mode), Some(id)) if id.iter().any(u8::is_ascii_control) => Space::new(mode, true),
        _ => Space::TxnV1,
    }
}

/// Formats keys with the names of their keyspaces. An unknown keyspace is shown by its ID.
#[derive(Clone, Debug, Default)]
pub struct KeyNames(BTreeMap<u32, String>);

impl KeyNames {
    /// Takes the names of the keyspaces from `usage`.
    #[must_use]
    pub fn new(usage: Option<&UsageReport>) -> Self {
        let scopes = usage.into_iter().flat_map(|usage| &usage.scopes);
        let names = scopes
            .filter_map(|used| Some((used.scope.as_ref()?.keyspace_id?, used.keyspace.clone())));
        KeyNames(names.collect()).with(0, DEFAULT_KEYSPACE)
    }

    /// Takes the names from a node's own copy of the policy, which outlasts an outage.
    pub fn of_policy(policy: &AccessPolicy) -> Self {
        let live = policy
            .keyspaces
            .iter()
            .filter(|keyspace| keyspace.state() != KeyspaceState::Tombstone);
        live.fold(Self::new(None), |names, keyspace| {
            names.with(keyspace.id, &keyspace.name)
        })
    }

    /// Returns the name of a keyspace, or else its ID.
    pub fn name(&self, id: u32) -> String {
        self.0.get(&id).cloned().unwrap_or_else(|| format!("#{id}"))
    }

    /// Adds the name of a keyspace.
    #[must_use]
    pub fn with(mut self, id: u32, name: &str) -> Self {
        self.0.insert(id, name.to_owned());
        self
    }

    /// Formats a region's start and end. `escape` formats the part that the application has chosen.
    #[must_use]
    pub fn bounds(&self, start: &[u8], end: &[u8], escape: fn(&[u8]) -> String) -> [String; 2] {
        [(start, "(first)"), (end, "(last)")].map(|(boundary, edge)| {
            let key = UserKey::decode(boundary, None);
            match key.keyspace {
                _ if boundary.is_empty() => edge.to_owned(),
                // A keyspace's range ends at the prefix of the next keyspace ID. If no keyspace has
                // that ID, show the boundary as the end of the previous keyspace.
                Some((id @ 1.., mode))
                    if key.bytes.is_empty()
                        && !self.0.contains_key(&id)
                        && self.0.contains_key(&(id - 1)) =>
                {
                    format!("(after {})", self.keyspace(id - 1, mode))
                }
                _ => self.format(&key, escape),
            }
        })
    }

    /// Formats a key for a page.
    pub fn key(&self, key: &UserKey) -> String {
        self.format(key, abbreviated)
    }

    /// Formats a key that has the form of a region boundary, for a finding.
    pub fn boundary(&self, boundary: &[u8]) -> String {
        self.format(&UserKey::decode(boundary, None), shown)
    }

    fn format(&self, key: &UserKey, escape: fn(&[u8]) -> String) -> String {
        let text = escape(&key.bytes);
        match key.keyspace {
            None => text,
            Some((id, mode)) if text.is_empty() => format!("({})", self.keyspace(id, mode)),
            Some((id, mode)) => format!("({}) {text}", self.keyspace(id, mode)),
        }
    }

    fn keyspace(&self, id: u32, mode: &str) -> String {
        format!("keyspace {}, {mode}", self.name(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use memcomparable::encode;
    use strata_keys::text::SHOWN_BYTES_MAX;

    #[test]
    fn boundaries_are_decoded_and_name_their_keyspaces() {
        let names = KeyNames::new(None).with(1, "billing");
        assert_eq!(names.bounds(b"", b"", abbreviated), ["(first)", "(last)"]);
        let long = format!("{}…", "k".repeat(SHOWN_BYTES_MAX));
        for (boundary, expected) in [
            (b"r\0\0\x01".to_vec(), r"r\x00\x00\x01"),
            (encode(b"rabbit"), "rabbit"),
            (encode(b"photos\xfdsetting"), r"photos\xfdsetting"),
            (encode("ä\u{202e}\\".as_bytes()), r"ä\xe2\x80\xae\\"),
            (encode(b"x\0\0\x01"), "(keyspace billing, txn)"),
            (encode(b"r\0\0\x01m"), "(keyspace billing, raw) m"),
            (encode(b"x\0\0\x02"), "(after keyspace billing, txn)"),
            (encode(b"x\0\0\x09a"), "(keyspace #9, txn) a"),
            (encode(&[b'k'; 99])[..KEY_BYTES_MAX].to_vec(), long.as_str()),
        ] {
            assert_eq!(names.bounds(&boundary, b"", abbreviated)[0], expected);
        }
    }

    #[test]
    fn prefix_ends_with_a_name() {
        let prefixes = |key: &[u8]| {
            let key = UserKey::decode(&encode(key), None);
            [1, 2].map(|depth| KeyNames::new(None).key(&key.prefix(depth)))
        };
        assert_eq!(prefixes(b"app2/cart/17"), ["app2/", "app2/cart/"]);
        assert_eq!(prefixes(b"/registry/pods"), ["/registry/"; 2]);
        assert_eq!(prefixes(b"user1234:name"), ["user"; 2]);
        assert_eq!(prefixes(b"vol2\xfdA/"), ["vol2"; 2]);
        assert_eq!(prefixes("€1".as_bytes()), [r"\xe2"; 2]);
        assert_eq!(prefixes(b""), [""; 2]);
        assert_eq!(
            prefixes(b"r\0\0\0a:1"),
            ["(keyspace DEFAULT, raw)", "(keyspace DEFAULT, raw) a:"]
        );
    }
}
