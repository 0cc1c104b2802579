//! Checks the calls from other nodes: requests to join the cluster, and calls that only members may
//! make.
//!
//! These calls change region 1's records, and do not arrive on a stream that has passed a
//! handshake. A misconfigured node, or one from a copy of the cluster, could otherwise add a store
//! that nobody can reach, or overwrite the record of a real one.

use strata_proto::stratapb::coordinate_request::Body;
use strata_proto::stratapb::{CoordinateRequest, JoinRequest, RegionReports};
use strata_raftstore::FLOOR_LEVEL;
use strata_scheduler::level_of;

use super::Cluster;
use crate::calls::CallError;

impl Cluster {
    /// Checks that a call for one particular store has reached that store.
    pub(crate) fn check_recipient(&self, cluster_id: u64, store_id: u64) -> Result<(), CallError> {
        if (cluster_id, store_id) != (self.cluster_id, self.store_id) {
            return Err(CallError::invalid(
                "another store is running at its address",
            ));
        }
        Ok(())
    }

    /// Checks that a new node fits this cluster, and returns its address.
    pub(crate) fn check_join(&self, request: &JoinRequest) -> Result<String, CallError> {
        if request.cluster_token_hash != self.ident.cluster_token_hash {
            return Err(CallError::invalid(
                "wrong cluster token: use the same --cluster-token as the other nodes",
            ));
        }
        let store = request.store.clone().unwrap_or_default();
        let level = self.decisions().level.max(FLOOR_LEVEL);
        if level_of(&store) < level {
            return Err(CallError::Invalid(format!(
                "the new node does not support cluster level {level}: upgrade it"
            )));
        }
        self.check_election_timeout("the new node", request.election_timeout_us)
            .map_err(CallError::Invalid)?;
        Ok(store.address)
    }

    /// Checks that the probe of the new node's address reached that node rather than another
    /// process. `found` is the probe's result.
    pub(crate) fn check_probe(
        &self,
        address: &str,
        incarnation: u64,
        found: Result<u64, CallError>,
    ) -> Result<(), CallError> {
        let cause = match found {
            Ok(found) if found == incarnation => return Ok(()),
            Ok(_) => CallError::invalid("another process responds"),
            Err(cause) => cause,
        };
        let owner = (self.store_at(address)).map(|id| format!(", the address of store {id}"));
        let reason = format!(
            "store {} cannot reach the new node at {address}{} ({cause}): check --advertise-addr and firewalls",
            self.store_id,
            owner.unwrap_or_default()
        );
        Err(match cause {
            CallError::NotFound(_) => CallError::NotFound(reason),
            _ => CallError::Invalid(reason),
        })
    }

    /// Checks that reports come from a member's process that has passed a handshake. A copy of a
    /// store reports under the same store ID, and would otherwise overwrite the scheduler's record
    /// of the original.
    ///
    /// # Errors
    /// The reports must be ignored.
    pub fn check_reports(&self, reports: &RegionReports) -> Result<(), CallError> {
        let (store_id, is_removed) = (reports.store_id, self.was_removed(reports.store_id));
        if reports.cluster_id != self.cluster_id || !(self.is_member(store_id) || is_removed) {
            return Err(CallError::Invalid(format!(
                "store {store_id} of cluster {:016x} does not belong to this cluster",
                reports.cluster_id
            )));
        }
        let level = reports.store.as_ref().map_or(0, level_of);
        match self.refusal(store_id, level) {
            // Accept reports from a drained store. The responses inform that store of its removal
            // and list the remaining members.
            Some(_) if is_removed => Ok(()),
            Some(refusal) => Err(CallError::invalid(refusal)),
            None if self.is_accepted(reports.boot) => Ok(()),
            None => Err(CallError::invalid("the sender has passed no handshake")),
        }
    }

    pub(crate) fn check_coordinate(&self, request: &CoordinateRequest) -> Result<(), CallError> {
        let is_valid = match &request.body {
            Some(Body::GcReport(report)) => self.is_member(report.store_id),
            body => body.is_some(),
        };
        match is_valid && request.cluster_id == self.cluster_id {
            true => Ok(()),
            false => Err(CallError::invalid(
                "the request is empty, or its sender does not belong to this cluster",
            )),
        }
    }
}
