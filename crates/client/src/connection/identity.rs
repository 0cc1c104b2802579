//! Keeps a client's calls away from other clusters.
//!
//! A node advertises the address at which it is reached in its own network. Beyond a forwarded
//! port, or after a restart, another cluster may be at that address. Most administrative calls name
//! no cluster, so that cluster would execute them. Before a connection carries its first such call,
//! the client therefore asks which cluster is at the other end.

use super::{Connection, Open, Shared};
use crate::rpc::{cause_of, timed, was_never_sent};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use strata_proto::pdpb::GetClusterInfoRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::refusal::OTHER_CLUSTER;
use tonic::ConnectError;

/// The prefix of the scheduler's calls. They may use a connection whose cluster has not been
/// checked, because each carries the cluster ID, and every release refuses a wrong one.
const SCHEDULER_CALLS: &str = "/pdpb.PD/";
/// When a node is asked for its cluster ID and has none yet, it may wait this long for one. The
/// wait is short because a node that has lost its data never gets one, and must not delay the
/// client. It does not include the time on the network.
const ID_WAIT: Duration = Duration::from_millis(200);

impl Shared {
    /// Returns a connection that may carry a call to `path`.
    ///
    /// If the connection's cluster has not been checked yet, each call checks it for itself, within
    /// its own timeout. With one shared check, a call could be left waiting for another call that
    /// nobody polls, or wait twice for a frozen node.
    pub(super) async fn open_for(self: &Arc<Self>, path: &str) -> Result<Open, ConnectError> {
        let mut attempt = 1;
        loop {
            let open = self.open().await?;
            let own = self.cluster_id.load(Ordering::Relaxed);
            if open.is_checked.load(Ordering::Relaxed)
                || own == 0
                || path.starts_with(SCHEDULER_CALLS)
            {
                return Ok(open);
            }
            let found = Box::pin(self.cluster_at(open.clone())).await;
            if matches!(found, Ok(found) if found == own) {
                open.is_checked.store(true, Ordering::Relaxed);
                return Ok(open);
            }
            // The check has failed, so drop this connection. A new one to the same address may
            // reach the right cluster, for example through a load balancer.
            self.forget(&open);
            let reason = match found {
                Ok(found) => OTHER_CLUSTER.then(format_args!(", need {found} but got {own}")),
                // The check was never sent, because the connection had broken while it was idle.
                // Try again on a new one.
                Err(status) if was_never_sent(&status) && attempt < super::ATTEMPTS => {
                    attempt += 1;
                    continue;
                }
                Err(status) => cause_of(&status),
            };
            return Err(ConnectError(reason.into()));
        }
    }

    /// Returns the ID of the cluster at the other end of `open`. A node of any release responds
    /// without a leader or a majority, and to any user. It fails if it has no cluster ID yet.
    async fn cluster_at(self: &Arc<Self>, open: Open) -> tonic::Result<u64> {
        let mut client = PdClient::new(Connection {
            shared: self.clone(),
            caller: None,
            pinned: Some(open),
        });
        let info = client.get_cluster_info(timed(GetClusterInfoRequest::default(), ID_WAIT));
        let header = info.await?.into_inner().header;
        Ok(header.unwrap_or_default().cluster_id)
    }
}
