//! Records who has called this node recently. Before enabling access control, an operator can use
//! this record to see which callers would be refused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use strata_access::{find_user, role_name};
use strata_proto::stratapb::{AccessPolicy, RefusedCaller, Role};

/// How long a name is remembered after its last connection has closed.
const RECENT: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of names. At this limit, a new name replaces the name that has been disconnected
/// for the longest time.
const NAMES_MAX: usize = 4096;
/// Maximum number of names in a report.
const REPORTED_MAX: usize = 256;

/// The highest role that any of the recorded calls has required, as its rank plus one.
#[derive(Default)]
pub(super) struct HighestRole(AtomicUsize);

impl HighestRole {
    pub(super) fn raise(&self, role: Role) {
        // Write only if the role increases, so that concurrent calls do not contend for the cache
        // line.
        if self.0.load(Ordering::SeqCst) <= role.rank() {
            self.0.fetch_max(role.rank() + 1, Ordering::SeqCst);
        }
    }

    pub(super) fn get(&self) -> Option<Role> {
        Some(Role::RANKED[self.0.load(Ordering::SeqCst).checked_sub(1)?])
    }
}

/// The activity of one caller name. Each open connection with that name holds a reference.
pub(super) struct Usage {
    pub(super) needs: HighestRole,
    last_seen: Mutex<Instant>,
}

impl Usage {
    pub(super) fn touch(&self, now: Instant) {
        *self.last_seen.lock() = now;
    }

    fn is_recent(self: &Arc<Self>, now: Instant) -> bool {
        self.closed_at().is_none_or(|at| now < at + RECENT)
    }

    /// Returns when the last connection was closed, or `None` if one is open.
    fn closed_at(self: &Arc<Self>) -> Option<Instant> {
        (Arc::strong_count(self) == 1).then(|| *self.last_seen.lock())
    }
}

/// The recent activity of each caller, by name.
#[derive(Default)]
pub(super) struct RecentCallers(Mutex<BTreeMap<String, Arc<Usage>>>);

impl RecentCallers {
    /// Registers a connection.
    pub(super) fn connect(&self, name: &str, now: Instant) -> Arc<Usage> {
        let mut names = self.0.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let closed = names
                .iter()
                .filter_map(|(name, of)| Some((of.closed_at()?, name)));
            if let Some(oldest) = closed.min().map(|(_, name)| name.clone()) {
                names.remove(&oldest);
            }
        }
        let usage = names.entry(name.to_owned()).or_insert_with(|| {
            Arc::new(Usage {
                needs: HighestRole::default(),
                last_seen: Mutex::new(now),
            })
        });
        usage.clone()
    }

    /// Returns the first `limit` recent names.
    pub(super) fn names(&self, limit: usize, now: Instant) -> Vec<String> {
        let names = self.0.lock();
        let recent = names.iter().filter(|(_, usage)| usage.is_recent(now));
        recent.take(limit).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the recent callers that `policy` would refuse. A caller is listed if it is not a
    /// known user, if its role is too low for a call that it has made, or if it has the client role
    /// but no grant.
    pub(super) fn refused(&self, policy: &AccessPolicy, now: Instant) -> Vec<RefusedCaller> {
        let mut names = self.0.lock();
        names.retain(|_, usage| usage.is_recent(now));
        let refusal = |(name, usage): (&String, &Arc<Usage>)| {
            let needed = usage.needs.get()?;
            let role = role_name(needed);
            let reason = match find_user(policy, name) {
                None if name.is_empty() => "has no certificate with a valid name".to_owned(),
                None => format!("is not a user, and needs the role {role}"),
                Some(user) if !user.role().includes(needed) => format!("needs the role {role}"),
                Some(user) if user.role() == Role::Client && user.grants.is_empty() => {
                    "has no grant".to_owned()
                }
                Some(_) => return None,
            };
            let name = name.clone();
            Some(RefusedCaller { name, reason })
        };
        names
            .iter()
            .filter_map(refusal)
            .take(REPORTED_MAX)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(recent: &RecentCallers, now: Instant) -> Vec<String> {
        let refused = recent.refused(&AccessPolicy::default(), now);
        refused.into_iter().map(|caller| caller.name).collect()
    }

    #[test]
    fn caller_is_listed_while_connected_and_for_a_day_afterwards() {
        let (recent, start) = (RecentCallers::default(), Instant::now());
        let _only_reads_metrics = recent.connect("prometheus", start);
        let open = recent.connect("open", start);
        open.needs.raise(Role::Client);
        recent.connect("closed", start).needs.raise(Role::Client);
        assert_eq!(refused(&recent, start + RECENT / 2), ["closed", "open"]);
        assert_eq!(refused(&recent, start + RECENT), ["open"]);
    }

    #[test]
    fn caller_disconnected_the_longest_is_evicted_when_the_list_is_full() {
        let (recent, start) = (RecentCallers::default(), Instant::now());
        let _open = recent.connect("open", start);
        for n in 0..NAMES_MAX as u64 + 1 {
            recent.connect(&n.to_string(), start + Duration::from_secs(n));
        }
        let names = recent.0.lock();
        assert_eq!(names.len(), NAMES_MAX);
        let kept = ["open", "0", "1", "2"].map(|name| names.contains_key(name));
        assert_eq!(kept, [true, false, false, true]);
    }
}
