//! Keeps the cause of a failure for the error that the user finally sees.
//!
//! An operation's last attempt is usually cut short by its deadline, and can report only "no
//! response". The client therefore remembers the error of an earlier attempt, such as a refused
//! connection.

use super::Scheduler;
use std::time::Duration;

impl Scheduler {
    /// Returns why a call to `address` has failed with `reason`. The user has not chosen an address
    /// that the cluster advertises, and may not know that this machine has to reach it.
    pub(crate) fn explain(&self, address: &str, reason: String) -> String {
        match self.channels().failure(address) {
            Some(cause) if !self.nodes().is_listed(address) => format!(
                "this machine cannot reach that address: {cause}; if the node is running, check its --advertise-addr"
            ),
            _ => reason,
        }
    }

    /// Records and describes the failure of a call to the scheduler at `address`.
    pub(crate) fn record_failure(&self, address: &str, reason: String) -> String {
        let text = format!("{address}: {}", self.explain(address, reason));
        *self.shared.last_failure.lock() = Some((self.environment().now(), text.clone()));
        text
    }

    /// Says that `what` has not arrived within `timeout`, and adds the last failure of that time.
    pub(crate) fn timeout_reason(&self, what: &str, timeout: Duration) -> String {
        match &*self.shared.last_failure.lock() {
            Some((at, cause)) if self.environment().now() - *at <= timeout => {
                format!("no {what} from the scheduler: {cause}")
            }
            _ => format!("no {what} from the scheduler"),
        }
    }
}
