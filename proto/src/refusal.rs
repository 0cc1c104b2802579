//! The messages that programs recognize, because TiKV's protocol carries refusals only as text.
//!
//! Each [`Wording`] both builds and matches its message, so rewording the rest of a message cannot
//! change how it is classified. Released clients know these words, which must therefore stay.

use std::fmt::Display;

/// The fixed words of a message: its beginning, and those that follow its subject. Beginnings
/// matter because a message may quote a key.
#[derive(Clone, Copy, Debug)]
pub struct Wording(&'static str, &'static str);

impl Wording {
    /// Returns the message about `subject`, with `rest` after the fixed words.
    #[must_use]
    pub fn about(self, subject: impl Display, rest: impl Display) -> String {
        format!("{}{subject}{}{rest}", self.0, self.1)
    }

    /// Returns a message that has no subject.
    #[must_use]
    pub fn then(self, rest: impl Display) -> String {
        self.about("", rest)
    }

    /// Returns whether a message has these words.
    #[must_use]
    pub fn matches(self, message: &str) -> bool {
        let rest = message.strip_prefix(self.0);
        rest.is_some_and(|rest| rest.contains(self.1))
    }
}

/// The caller lacks a role or a grant.
pub const DENIED: Wording = Wording(crate::PERMISSION_DENIED, "");
/// A quota refuses a put.
pub const QUOTA: Wording = Wording(crate::QUOTA_EXCEEDED, "");
/// The disk of this store is too full for new values.
pub const DISK_FULL: Wording = Wording("the disk of store ", " is nearly full");
/// A TTL of this many seconds is too long.
pub const TTL_TOO_LONG: Wording = Wording("a TTL of ", " s exceeds the limit of ");
/// No keyspace has this name.
pub const KEYSPACE_MISSING: Wording = Wording("keyspace ", " does not exist");
/// The keyspace with this name or ID is disabled.
pub const KEYSPACE_DISABLED: Wording = Wording("keyspace ", " is disabled");
/// The keyspace with this name is being deleted.
pub const KEYSPACE_BEING_DELETED: Wording = Wording("keyspace ", " is being deleted");
/// The keyspace with this ID is deleted.
pub const KEYSPACE_DELETED: Wording = Wording("keyspace ", " is deleted");
/// The keyspace of a watch was deleted.
pub const WATCHED_DELETED: Wording = Wording("the keyspace was deleted", "");
/// The name of a watch's keyspace has passed to a new one.
pub const WATCHED_REPLACED: Wording = Wording("the keyspace was deleted", " and created again");
/// The cluster has decided that API v1 is raw.
pub const V1_IS_RAW: Wording = Wording("API v1 keys are raw", "");
/// The cluster has this much raw data, so it does not decide for transactions by itself.
pub const V1_HOLDS_RAW: Wording = Wording("this cluster holds ", " raw API v1 data");
/// This region boundary rules out API v1 transactions.
pub const RAW_BOUNDARY: Wording = Wording("region boundary ", " is a raw key");
/// Garbage collection has passed this timestamp.
pub const TOO_OLD: Wording = Wording("timestamp ", " is too old");
/// The changes after this timestamp are lost.
pub const CHANGES_LOST: Wording = Wording("changes after timestamp ", " are no longer known");
/// The cluster has another history.
pub const REVERTED: Wording = Wording("the cluster was reverted", "");
/// A range deletion has overtaken a read.
pub const ERASED: Wording = Wording("a range was deleted", "");
/// A time cannot be read. The rest names those that can.
pub const UNREADABLE_TIME: Wording = Wording("", ": choose a time from ");
/// The node at this address lacks a call.
pub const OLD_NODE: Wording = Wording("the node at ", " runs an older version");
/// A feature needs the level with which the rest begins.
pub const NEEDS_LEVEL: Wording = Wording("", " needs cluster level ");
/// The size with which the subject ends exceeds a limit.
pub const TOO_LARGE: Wording = Wording("", " bytes exceeds the limit of ");
/// The prefixes of a deletion have more keys than this.
pub const TOO_MANY_KEYS: Wording = Wording("over ", " keys have these prefixes");
/// The value is not an integer, or the sum would overflow.
pub const CANNOT_ADD: Wording = Wording("cannot add: ", "");
/// API v1 is transactional, so a region boundary cannot be this key.
pub const SPLIT_KEY_UNENCODED: Wording = Wording("", "a split key must be an encoded key");
/// The request is meant for another cluster. TiKV's clients match these words too.
pub const OTHER_CLUSTER: Wording = Wording("", "mismatch cluster id");
/// The words with which a client reports that an address leads to another cluster. They follow that
/// address in the message.
pub const OTHER_CLUSTER_HERE: &str = "another cluster is at this address";
/// The node is no longer a member.
pub const STORE_REMOVED: Wording = Wording("", ": its store was removed");
/// The node's cluster is new, and has not formed yet.
pub const BOOTSTRAPPING: Wording = Wording("", "waiting for the new cluster");
/// The whole message of a node that refuses plaintext.
pub const ONLY_TLS: &str =
    "this node accepts only TLS connections; connect with the cluster's certificates";
