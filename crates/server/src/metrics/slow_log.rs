//! The node's recent slow requests, in memory.
//!
//! When the log is full, the caller with the most entries loses its oldest, so that one caller
//! cannot displace the others. A caller is a user at an IP address. Ports are ignored, because a
//! client may open any number of connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use parking_lot::Mutex;
use strata_proto::stratapb::SlowRequest;

/// Maximum number of requests in the log.
const REQUESTS_MAX: usize = 256;
/// Older requests are dropped first, so that past callers do not keep their share forever.
const RECENT_MS: u64 = 600_000;

/// Maximum number of requests that one connection adds in a second.
const PER_SECOND_MAX: u32 = 100;

/// Limits a connection's additions. In an overload every call is slow, and listing all of them
/// would add to the load. It holds the current second and the additions in it.
#[derive(Default)]
pub(crate) struct SlowRate(Mutex<(u64, u32)>);

impl SlowRate {
    pub(crate) fn allows(&self, second: u64) -> bool {
        let mut counted = self.0.lock();
        let before = if counted.0 == second { counted.1 } else { 0 };
        *counted = (second, before.saturating_add(1));
        before < PER_SECOND_MAX
    }
}

/// The requests of each caller, oldest first. No list is empty.
#[derive(Default)]
pub struct SlowLog(Mutex<BTreeMap<(IpAddr, String), VecDeque<SlowRequest>>>);

impl SlowLog {
    pub(crate) fn add(&self, from: IpAddr, request: SlowRequest) {
        let (caller, now_ms) = ((from, request.user.clone()), request.at_ms);
        let mut callers = self.0.lock();
        callers.entry(caller).or_default().push_back(request);
        if callers.values().map(VecDeque::len).sum::<usize>() <= REQUESTS_MAX {
            return;
        }
        let loser = callers
            .values_mut()
            .max_by_key(|list| (is_old(&list[0], now_ms), list.len(), Reverse(list[0].at_ms)));
        let list = loser.expect("the log is full");
        list.pop_front();
        list.shrink_to(2 * list.len());
        if list.is_empty() {
            callers.retain(|_, list| !list.is_empty());
        }
    }

    /// Returns up to `limit` requests, newest first. Recent callers get equal shares.
    pub fn newest(&self, limit: usize, now_ms: u64) -> Vec<SlowRequest> {
        let callers = self.0.lock();
        let mut all = Vec::from_iter(
            callers
                .values()
                .flat_map(|list| list.iter().rev().enumerate()),
        );
        all.sort_by_key(|(rank, request)| (is_old(request, now_ms), *rank, Reverse(request.at_ms)));
        all.truncate(limit);
        all.sort_by_key(|(_, request)| Reverse(request.at_ms));
        all.into_iter()
            .map(|(_, request)| request.clone())
            .collect()
    }
}

fn is_old(request: &SlowRequest, now_ms: u64) -> bool {
    now_ms.abs_diff(request.at_ms) > RECENT_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(log: &SlowLog, user: &str, at_ms: u64) {
        let request = SlowRequest {
            user: user.to_owned(),
            at_ms,
            ..SlowRequest::default()
        };
        log.add([127, 0, 0, 1].into(), request);
    }

    #[test]
    fn rate_limit_applies_to_each_second() {
        let rate = SlowRate::default();
        for second in [7, 8] {
            let allowed = (0..1000).filter(|_| rate.allows(second));
            assert_eq!(allowed.count(), PER_SECOND_MAX as usize);
        }
    }

    #[test]
    fn noisy_caller_displaces_only_its_own_and_old_requests() {
        let log = SlowLog::default();
        add(&log, "quiet", 0);
        (1..=1000).for_each(|at_ms| add(&log, "noisy", at_ms));
        assert_eq!(log.newest(usize::MAX, 1000).len(), REQUESTS_MAX);
        let times = log.newest(3, 1000).into_iter().map(|request| request.at_ms);
        assert_eq!(Vec::from_iter(times), [1000, 999, 0]);
        add(&log, "noisy", RECENT_MS + 1);
        assert_eq!(log.0.lock().len(), 1);
    }

    #[test]
    fn many_callers_displace_the_oldest() {
        let log = SlowLog::default();
        (0..1000).for_each(|at_ms| add(&log, &at_ms.to_string(), at_ms));
        assert_eq!(log.0.lock().len(), REQUESTS_MAX);
        let oldest = log.newest(usize::MAX, 1000).pop().unwrap();
        assert_eq!(oldest.at_ms, 1000 - REQUESTS_MAX as u64);
    }
}
