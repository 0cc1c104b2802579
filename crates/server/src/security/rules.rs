//! Defines who may read each page, and looks up who may call each RPC. While access control is
//! enabled, any path without a rule is treated as nonexistent.

use strata_proto::rpc::{self, Callers};
use strata_proto::stratapb::Role;

/// The lowest role that may use a path, or `None` if anyone may.
pub type Need = Option<Role>;

const ANYONE: Need = None;
const CLIENT: Need = Some(Role::Client);
const VIEWER: Need = Some(Role::Viewer);
const ADMIN: Need = Some(Role::Admin);

/// The pages for probes and monitoring, which need no certificate.
pub(super) const OPEN_PAGES: [&str; 3] = ["/healthz", "/readyz", "/metrics"];
/// What a browser needs in order to log in.
const LOGIN_PAGES: [&str; 2] = ["/login", "/page.css"];

/// The rules of the HTTP routes. A segment in braces matches any segment. A viewer's routes take only
/// `GET`, and their handlers show keys only if the caller [sees all](super::Caller::sees_all_keys).
#[rustfmt::skip]
pub const PAGES: &[(Need, &[&str])] = &[
    (ANYONE, &OPEN_PAGES),
    (ANYONE, &LOGIN_PAGES),
    (CLIENT, &["/pd/api/v1/members", "/pd/api/v1/version", "/pd/api/v1/health"]),
    (VIEWER, &[
        "/", "/nodes/{id}", "/regions/{id}", "/find", "/page.js", "/why", "/status", "/slow",
    ]),
    (ADMIN, &[
        "/debug/regions", "/debug/regions/{id}", "/config", "/pd/api/v1/regions",
        "/pd/api/v1/stores", "/pd/api/v1/config", "/pd/api/v2/keyspaces",
        "/pd/api/v2/keyspaces/{name}", "/pd/api/v2/keyspaces/id/{id}",
        "/pd/api/v2/keyspaces/{name}/state",
    ]),
];

/// Returns the rule of a path, or `None` if it has none.
pub(crate) fn need_of(path: &str) -> Option<Need> {
    let call = rpc::find(path).map(|rpc| rpc.callers.role());
    call.or_else(|| {
        let mut rules = PAGES.iter();
        let rule = rules.find(|(_, routes)| routes.iter().any(|route| matches(route, path)));
        rule.map(|(need, _)| *need)
    })
}

/// Returns whether a page needs neither a certificate nor a token.
pub(super) fn is_open(path: &str) -> bool {
    OPEN_PAGES.contains(&path) || LOGIN_PAGES.contains(&path)
}

/// Returns whether a path is a call that clients may make, but viewers may not.
pub(super) fn is_client_call(path: &str) -> bool {
    rpc::find(path).is_some_and(|rpc| matches!(rpc.callers, Callers::Client | Callers::Keys))
}

/// Returns whether the handler of a path checks the role and the keys itself.
pub(super) fn is_key_call(path: &str) -> bool {
    rpc::find(path).is_some_and(|rpc| rpc.callers == Callers::Keys)
}

/// Returns whether a path is an administrator's call that clients can do without.
pub(super) fn is_optional_call(path: &str) -> bool {
    rpc::find(path).is_some_and(|rpc| rpc.callers == Callers::OptionalAdmin)
}

/// Returns whether a request must be ended if its caller loses `role`. Checking the role when the
/// headers arrive is not always enough: a caller could send the headers, lose the role, and only
/// then send the body.
pub(super) fn must_keep_role(path: &str, role: Role) -> bool {
    let is_unchecked_stream = |rpc: &rpc::Rpc| {
        rpc.callers == Callers::Client && (rpc.streams_requests || rpc.streams_responses)
    };
    role != Role::Client || rpc::find(path).is_some_and(is_unchecked_stream)
}

fn matches(route: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    let is_next = |wanted: &str| {
        (segments.next()).is_some_and(|segment| segment == wanted || wanted.starts_with('{'))
    };
    route.split('/').all(is_next) && segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// `BatchCommands` is the one exception. It may stay open, because each of its commands is
    /// checked separately.
    #[test]
    fn every_stream_ends_when_its_caller_loses_the_role() {
        let unwatched = (rpc::ALL.iter())
            .filter(|rpc| rpc.streams_requests || rpc.streams_responses)
            .map(|rpc| rpc.path)
            .filter(|path| {
                need_of(path)
                    .unwrap()
                    .is_some_and(|role| !must_keep_role(path, role))
            });
        assert_eq!(
            BTreeSet::from_iter(unwatched),
            ["/tikvpb.Tikv/BatchCommands"].into()
        );
    }

    #[test]
    fn bad_input_path_that_only_resembles_a_known_path_has_no_rule() {
        assert_eq!(need_of("/nodes/7"), Some(VIEWER));
        for path in [
            "",
            "/healthz/",
            "//metrics",
            "/metrics/../why",
            "/nodes/7/8",
            "/pdpb.PD/",
            "/pdpb.PD/tso",
            "/pdpb.PD/Tso/",
            "//pdpb.PD/Tso",
        ] {
            assert_eq!(need_of(path), None, "{path}");
        }
    }
}
