//! The keys that a history lists, and that an undo, a backup or a restore covers.
//!
//! A history prints a command that undoes its commits, and the user pastes it. If that command selected
//! other keys than the history has shown, or reached another cluster, it would discard writes that the
//! user has never seen. Both therefore come from one [`Selection`], and the command names a
//! [`Version`](super::Version), which every other cluster refuses.

use std::fmt::Display;

use bytes::Bytes;

/// Some of a cluster's keys. The default is all of them.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The name of a keyspace. Without one, a prefix applies to API v1 and to the keyspace `DEFAULT`.
    pub keyspace: Option<String>,
    /// A prefix of user keys.
    pub prefix: Bytes,
    /// Whether `prefix` is a whole key, so that longer keys are not selected.
    pub is_single_key: bool,
    /// Whether no keyspace is selected, not even `DEFAULT`.
    pub is_only_api_v1: bool,
}

impl Selection {
    /// Returns the keys that a history lists: a key or a prefix, in a keyspace or else in API v1.
    #[must_use]
    pub fn of_history(keyspace: Option<String>, prefix: Bytes, is_single_key: bool) -> Self {
        Self {
            is_only_api_v1: keyspace.is_none(),
            keyspace,
            prefix,
            is_single_key,
        }
    }

    /// Returns the command that returns these keys to a version. `connection` has the flags that lead
    /// to the cluster, each with a leading space.
    #[must_use]
    pub fn undo_command(&self, connection: &str, to: impl Display) -> String {
        format!("strata undo{}{connection} --to {to}", self.flags())
    }

    /// Like [`Self::undo_command`], for the command that reverts these keys of one commit.
    #[must_use]
    pub fn revert_command(&self, connection: &str, commit: impl Display) -> String {
        format!("strata undo{}{connection} --commit {commit}", self.flags())
    }

    /// Returns the flags of `strata` that select these keys, each with a leading space. A user pastes
    /// them into a shell, so a key is in hexadecimal unless all its bytes are harmless there. The name
    /// of an existing keyspace always is.
    #[must_use]
    pub fn flags(&self) -> String {
        let space = match &self.keyspace {
            Some(name) => format!(" --keyspace={name}"),
            None if self.is_only_api_v1 => " --api=v1".to_owned(),
            None => String::new(),
        };
        let flag = if self.is_single_key { "key" } else { "prefix" };
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_-.:".contains(byte);
        if self.prefix.is_empty() {
            space
        } else if self.prefix.iter().all(is_plain) {
            format!("{space} --{flag}={}", self.prefix.escape_ascii())
        } else {
            format!("{space} --hex --{flag}={:x}", self.prefix)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_selects_the_keys_of_its_history() {
        let version = "7-00000000000000ab";
        let key = Selection::of_history(None, "limit".into(), true);
        assert_eq!(
            key.undo_command(" --endpoints=a:1", version),
            "strata undo --api=v1 --key=limit --endpoints=a:1 --to 7-00000000000000ab"
        );
        let all = Selection::of_history(None, Bytes::new(), false);
        assert_eq!(all.flags(), " --api=v1");
        assert_eq!(Selection::default().flags(), "");
    }

    #[test]
    fn bad_input_prefix_stays_one_word_of_a_command() {
        let flags = |prefix: &'static str| {
            Selection::of_history(Some("shop".into()), prefix.into(), false).flags()
        };
        assert_eq!(flags("-a/"), " --keyspace=shop --prefix=-a/");
        assert_eq!(
            flags("$(a) '\n"),
            " --keyspace=shop --hex --prefix=2428612920270a"
        );
    }
}
