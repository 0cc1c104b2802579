//! The calls that the leader of region 1 serves. Any store accepts them, and forwards them to that
//! leader. Only `SyncAccess`, `ChecksumReplica` and `MeasureUsage` are served by the store that
//! receives them.
//!
//! Each call wraps the message of the RPC that carries it between stores, and is declared in that
//! RPC's row of [`strata_proto::rpc`].

use strata_proto::rpc::Method;
use strata_raftstore::SystemViewError;

/// A call with its response type.
pub trait SystemCall: Into<Call> {
    /// The response of a successful call.
    type Response;

    /// Extracts the response.
    ///
    /// # Panics
    /// If the reply belongs to another kind of call.
    fn response(reply: Reply) -> Self::Response;
}

macro_rules! calls {
    ($($name:ident: $method:ty,)+) => {
        /// A call of any kind, with its request.
        #[derive(Clone, Debug)]
        #[allow(clippy::large_enum_variant, reason = "calls are not stored")]
        pub enum Call {
            $(#[doc = concat!("See [`", stringify!($name), "`].")]
            $name(<$method as Method>::Request),)+
        }

        /// The response to a [`Call`]. Each variant has the same name as its call.
        #[derive(Debug)]
        pub enum Reply {
            $(#[doc = concat!("See [`", stringify!($name), "`].")]
            $name(<$method as Method>::Response),)+
        }

        $(
            /// A call with its request. The `.proto` file of the request describes it.
            pub struct $name(pub <$method as Method>::Request);

            impl From<$name> for Call {
                fn from(call: $name) -> Call {
                    Call::$name(call.0)
                }
            }

            impl SystemCall for $name {
                type Response = <$method as Method>::Response;

                fn response(reply: Reply) -> Self::Response {
                    match reply {
                        Reply::$name(response) => response,
                        other => mismatch(stringify!($name), &other),
                    }
                }
            }
        )+
    };
}

fn mismatch(call: &str, reply: &Reply) -> ! {
    panic!("the call {call} got the reply {reply:?}")
}

strata_proto::with_control_calls!(calls);

/// Where a call comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client, or this store itself. The call is forwarded if necessary.
    Direct,
    /// Another store. The call is never forwarded again, so calls cannot loop.
    Forwarded,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The store does not lead region 1. Holds the ID of the leader's store, if known. Clients look
    /// for the text "is not leader", and then try another node.
    #[error("this node is not leader of the scheduler, {}", match .0 {
        Some(leader) => format!("store {leader} is"),
        None => "and the leader is unknown; try again".to_owned(),
    })]
    NotLeader(Option<u64>),
    /// The store did not respond.
    #[error("{0}")]
    Unreachable(String),
    /// The store cannot serve the call now, for example because region 1 has no quorum.
    #[error("{0}")]
    Unavailable(String),
    /// The call is waiting for something that may take longer than the call's timeout. The string
    /// describes what the call is waiting for, and the caller displays the string while retrying.
    #[error("{0}")]
    Pending(String),
    /// The request is invalid for this cluster.
    #[error("{0}")]
    Invalid(String),
    /// The request names a store, region or machine that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request exceeds a limit.
    #[error("{0}")]
    Exhausted(String),
    /// The store runs a version that does not support this call.
    #[error("{0}")]
    Unsupported(String),
}

impl CallError {
    pub(crate) fn unavailable(reason: impl ToString) -> Self {
        CallError::Unavailable(reason.to_string())
    }

    pub(crate) fn invalid(reason: impl ToString) -> Self {
        CallError::Invalid(reason.to_string())
    }
}

impl From<SystemViewError> for CallError {
    fn from(error: SystemViewError) -> Self {
        CallError::unavailable(error)
    }
}

impl Call {
    /// Returns whether the call only asks which process listens at an address, and whom it knows.
    #[must_use]
    pub fn is_query(&self) -> bool {
        matches!(self, Call::Join(request) if request.is_restart)
    }
}
