//! The table of RPCs, from which a node's access checks, dispatch, timeouts and forwarding follow,
//! as do the fuzz tests. A node refuses a call without a row.
//!
//! Each row is available as a value ([`find`], [`ALL`]), and as a type that knows the call's
//! messages ([`Method`]), such as [`tikv::RawGet`].

#[macro_use]
mod macros;
#[macro_use]
mod table;

pub use table::*;

use crate::stratapb::Role;

/// A row of the table.
#[derive(Debug)]
#[non_exhaustive]
pub struct Rpc {
    /// The HTTP path, `/package.Service/Method`.
    pub path: &'static str,
    /// Whether the caller sends a stream.
    pub streams_requests: bool,
    /// Whether the node sends a stream.
    pub streams_responses: bool,
    /// Who may make the call.
    pub callers: Callers,
    /// What the call may cost a node.
    pub cost: Cost,
    /// How long a node works on the call.
    pub timeout: Timeout,
}

/// A row of the table, with its messages.
pub trait Method {
    /// The message that the caller sends.
    type Request: prost::Message + Default + 'static;
    /// The message that the node sends.
    type Response: prost::Message + Default + 'static;
    /// The row.
    const RPC: &'static Rpc;
}

/// Who may make a call while access control is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    /// Any connection, even of an unknown user.
    Anyone,
    /// Any user but a viewer, because the call may change something or reveal a region's bounds.
    Client,
    /// Like `Client`. Before it does anything else, the handler checks the role and the keys of each
    /// command, and reports a refusal in the response message.
    Keys,
    /// Administrators.
    Admin,
    /// Administrators. Clients try the call but can do without it, so it does not show that they
    /// need the role.
    OptionalAdmin,
    /// Nodes.
    Node,
    /// Any user. The response has no key outside the caller's grants.
    User,
    /// Viewers and administrators. Only the latter may find a key in the response.
    Viewer,
}

impl Callers {
    /// Returns the lowest role that may make the call, or `None` if anyone may.
    pub fn role(self) -> Option<Role> {
        match self {
            Callers::Anyone => None,
            Callers::User | Callers::Client | Callers::Keys => Some(Role::Client),
            Callers::Viewer => Some(Role::Viewer),
            Callers::Admin | Callers::OptionalAdmin => Some(Role::Admin),
            Callers::Node => Some(Role::Node),
        }
    }
}

impl Role {
    /// All roles, from the lowest to the highest.
    pub const RANKED: [Role; 4] = [Role::Client, Role::Viewer, Role::Admin, Role::Node];

    /// Returns the role's index in [`Role::RANKED`].
    pub fn rank(self) -> usize {
        match self {
            Role::Client => 0,
            Role::Viewer => 1,
            Role::Admin => 2,
            Role::Node => 3,
        }
    }

    /// Returns whether this role is `other` or a higher one. `>=` would compare their stored
    /// numbers instead.
    pub fn includes(self, other: Role) -> bool {
        self.rank() >= other.rank()
    }
}

/// What a call may cost, which selects its threads and its memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// It carries no user data, and never waits for memory.
    Small,
    /// Like `Small`, for a stream that is decoded on the network threads. Its messages have a small
    /// size limit.
    Timestamps,
    /// The cost grows with the number of regions, so the call leaves the network threads.
    Regions,
    /// It may carry user data. A large request waits for memory, and is refused with a region error
    /// in field 1 of the response.
    Values,
    /// A stream of user data. The handler reserves memory for each message.
    Batch,
}

/// How long a node works on a call. A shorter timeout of the caller always applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// The caller's timeout, or else `server.default-deadline`.
    Store,
    /// `scheduler.forward-time`.
    Forward,
    /// Long enough for an election in region 1.
    Election,
    /// Long enough for a write to region 1.
    SafePoint,
    /// Long enough to split many regions.
    Split,
    /// The call never waits, or is a stream that limits each step itself.
    Unused,
}

#[cfg(test)]
mod tests {
    use std::any::type_name;

    use super::*;

    /// Describes an RPC, ignoring the packages of messages, and the case that prost changes.
    fn signature(path: &str, messages: [(bool, &str); 2]) -> String {
        let name = |message: &str| {
            message
                .rsplit(['.', ':', ' '])
                .next()
                .unwrap()
                .to_lowercase()
        };
        let messages = messages.map(|(is_stream, message)| (is_stream, name(message)));
        format!("{path} {messages:?}")
    }

    #[test]
    fn table_has_exactly_the_rpcs_of_the_proto_files() {
        let mut declared = Vec::new();
        for file in std::fs::read_dir("proto").unwrap() {
            let source = std::fs::read_to_string(file.unwrap().path()).unwrap();
            let mut package = "";
            let mut service = "";
            for line in source.lines() {
                let parts = Vec::from_iter(line.split(['(', ')', ';', '{']).map(str::trim));
                match parts[0].split_once(' ') {
                    Some(("package", name)) => package = name,
                    Some(("service", name)) => service = name,
                    Some(("rpc", name)) => declared.push(signature(
                        &format!("/{package}.{service}/{name}"),
                        [parts[1], parts[3]].map(|part| (part.starts_with("stream "), part)),
                    )),
                    _ => {}
                }
            }
        }
        fn of_row<M: Method>() -> String {
            let request = (M::RPC.streams_requests, type_name::<M::Request>());
            let response = (M::RPC.streams_responses, type_name::<M::Response>());
            signature(find(M::RPC.path).unwrap().path, [request, response])
        }
        macro_rules! signatures {
            ($($method:ty,)*) => { vec![$(of_row::<$method>()),*] };
        }
        let mut listed = with_rpcs!(signatures);
        declared.sort();
        listed.sort();
        assert_eq!(listed, declared);
    }
}
