//! StrataKV's wire and storage messages.
//!
//! The messages are defined in this crate's `.proto` files, which the build script compiles without
//! protoc. The TiKV and PD packages use the same field numbers as the published clients. `stratapb`
//! is specific to StrataKV: Raft log entries, state records and the service between stores.
//!
//! All `bytes` fields are [`bytes::Bytes`], so that a value is not copied between the socket and
//! the log.
//!
//! The default feature `grpc` adds clients and servers. Without it, the crate needs neither tonic
//! nor tokio.

#[cfg(feature = "grpc")]
pub mod codec;
pub mod refusal;
mod region;
pub mod rpc;
pub mod scattered;
#[cfg(feature = "grpc")]
pub mod unary;

/// A gRPC header for region lookups. If it is set, the response names a leader only if the
/// scheduler knows one. Without the header, the scheduler names any live peer when the leader is
/// unknown.
pub const KNOWN_LEADER_ONLY: &str = "strata-known-leader-only";
/// A gRPC trailer of a `BatchCommands` stream. It promises that no command without a response was executed.
pub const REST_UNREAD: &str = "strata-rest-unread";
/// Begins the `request_source` of a call that a node makes for a client of its HTTP API. The client's
/// address follows.
pub const HTTP_SOURCE: &str = "http:";

/// The prefix of every error message that a node returns when it denies a caller access.
pub const PERMISSION_DENIED: &str = "permission denied";

/// The prefix of the message with which a store refuses a put because of a quota.
pub const QUOTA_EXCEEDED: &str = "quota exceeded";

/// The expiry time with which a backup stores an application's lock. No restore may revive its holder, so
/// this time has long passed.
pub const LOCK_EXPIRY_MS: u64 = 1;

impl kvrpcpb::StrataMark {
    /// Returns whether a put with this mark is an application's lock.
    #[must_use]
    pub fn is_lock(self) -> bool {
        matches!(self, Self::Lock | Self::Renewal)
    }
}

macro_rules! package {
    ($(#[$doc:meta])* $name:ident) => {
        package!($(#[$doc])* $name = stringify!($name));
    };
    ($(#[$doc:meta])* $name:ident = $file:expr) => {
        $(#[$doc])*
        #[allow(missing_docs, rustdoc::all, clippy::all)]
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", $file, ".rs"));
        }
    };
}

package!(
    /// Regions, peers, stores and epochs.
    metapb
);
package!(
    /// Region errors: why a store refused a request, and what the client needs to retry it.
    errorpb
);
package!(
    /// Requests and responses of the storage service.
    kvrpcpb
);
package!(
    /// Lock waits between transactions.
    deadlock
);
package!(
    /// The part of etcd's API that transactional Go clients need.
    etcdserverpb
);
package!(
    /// Coprocessor requests, which StrataKV refuses.
    coprocessor
);
package!(
    /// The gRPC definition of the storage service.
    tikvpb
);
package!(
    /// The scheduler's service and messages.
    pdpb
);
package!(
    /// Keyspaces of API v2.
    keyspacepb
);
package!(
    /// gRPC's health checks.
    healthpb = "grpc.health.v1"
);
package!(
    /// Raft messages, entries and hard state.
    eraftpb
);
package!(
    /// Raft messages addressed to regions, and state records of replicas.
    raft_serverpb
);
package!(
    /// Admin commands.
    raft_cmdpb
);
package!(
    /// StrataKV's own entries, state records and services.
    stratapb
);
