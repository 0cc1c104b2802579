//! Tells why a handshake was refused.
//!
//! A refusal is worded from the refusing side. For example, a node that has lost its disk refuses a healthy
//! member with "it knows store 1 with another data directory". Shown as it is, that text would blame the
//! healthy member. Its [`Cause`] therefore says who is wrong, and in which way.

use strata_proto::stratapb::StoreReply;
pub use strata_proto::stratapb::store_reply::Cause;

use crate::old_words;

/// Why two running nodes do not connect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Refusal {
    /// The cause, by which programs decide.
    pub cause: Cause,
    /// One line for people.
    pub reason: String,
}

impl Refusal {
    pub(super) fn new(cause: Cause, reason: String) -> Self {
        Refusal { cause, reason }
    }

    /// Returns the refusal in another store's response, if there is one.
    pub(super) fn of(reply: &StoreReply) -> Option<Self> {
        let reason = reply.refusal.replace(char::is_control, " ");
        let cause = reply.cause.unwrap_or_else(|| old_words::cause(&reason));
        (!reason.is_empty()).then_some(Refusal { cause, reason })
    }
}

impl From<String> for Refusal {
    fn from(reason: String) -> Self {
        Refusal::new(Cause::Other(0), reason)
    }
}
