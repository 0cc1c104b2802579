//! Keeps a client's calls away from other clusters.
//!
//! A node advertises the address at which it is reached in its own network. Beyond a forwarded
//! port, or after a restart, another cluster may be at that address. Most administrative calls name
//! no cluster, so that cluster would execute them. Before a connection carries its first such call,
//! the client therefore asks which cluster is at the other end.

use super::{Connection, Open, Shared};
use crate::channels::{cause_of, was_never_sent};
use crate::scheduler::timed;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use strata_proto::pdpb::GetClusterInfoRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::refusal::OTHER_CLUSTER;
use tonic::ConnectError;

/// These calls need no check. Each names its cluster, and every release refuses a wrong one.
const SCHEDULER_CALLS: &str = "/pdpb.PD/";
/// How long a node without a cluster ID may wait for one. A node that has lost its data never gets
/// one, and must not delay the client. This does not limit the round trip.
const ID_WAIT: Duration = Duration::from_millis(200);

impl Shared {
    /// Returns a connection that may carry a call to `path`.
    ///
    /// Each call that finds the connection unchecked asks for itself, within its own timeout. So a
    /// frozen node causes no additional wait, and no call depends on another being polled.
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
            // The next connection may lead elsewhere, for example through a load balancer.
            self.forget(&open);
            let reason = match found {
                Ok(found) => OTHER_CLUSTER.then(format_args!(", need {found} but got {own}")),
                // The connection had failed while it was idle.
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
