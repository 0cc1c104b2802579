//! The cluster's side of a join.

use std::time::Duration;

use strata_proto::metapb::Store;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{JoinRequest, JoinResponse, StoreIdent};
use strata_raftstore::MEMBERSHIP_LEVEL;
use strata_scheduler::level_of;
use strata_socket::dial;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tonic::{Code, Request, Status};

use crate::cluster::Cluster;
use crate::config::options::check_address;
use crate::pd::{Locator, forwarding, is_forwarded};
use crate::transport::check_election_timeout;

/// Timeout for resolving the new node's address, connecting, and reading its incarnation.
const PROBE_TIME: Duration = Duration::from_secs(7);

/// Serves `Join`. `own` is this store's identity.
pub(crate) async fn admit(
    locator: &Locator,
    own: &StoreIdent,
    request: Request<JoinRequest>,
) -> Result<JoinResponse, Status> {
    let (cluster, message) = (&locator.cluster, request.get_ref());
    if message.is_restart {
        // Record the caller's address. Both nodes may have moved; the caller then learns this
        // node's address when this node connects to it.
        if let Some(store) = message
            .store
            .as_ref()
            .filter(|store| cluster.listed_incarnation(store.id) == Some(message.incarnation))
        {
            cluster.set_address(store.id, &store.address);
        }
        return Ok(JoinResponse {
            ident: Some(StoreIdent {
                cluster_id: own.cluster_id,
                ..StoreIdent::default()
            }),
            decisions: Some((*cluster.decisions().known()).clone()),
        });
    }
    let store = &check(cluster, own, message).map_err(Status::invalid_argument)?;
    let (incarnation, forwarded) = (message.incarnation, is_forwarded(request.metadata()));
    if !forwarded {
        probe(cluster, &store.address, incarnation)
            .await
            .map_err(Status::invalid_argument)?;
    }
    let deadline = locator.members_deadline(request.metadata());
    locator
        .with_leader(
            deadline,
            forwarded,
            |scheduler| async move {
                scheduler.join(store, incarnation, deadline).await?;
                let decisions = scheduler.decisions();
                let mut records = decisions.stores.iter().flat_map(|list| &list.records);
                let joined = records
                    .find(|record| record.incarnation == incarnation)
                    .and_then(|record| record.store.as_ref());
                let store_id = joined
                    .ok_or_else(|| Status::unavailable("another node has joined at this address"))?
                    .id;
                Ok(JoinResponse {
                    ident: Some(StoreIdent {
                        store_id,
                        incarnation,
                        admitted: false,
                        ..own.clone()
                    }),
                    decisions: Some(decisions),
                })
            },
            |leader, channel, time| async move {
                let response = StoreTransportClient::new(channel)
                    .join(forwarding(message.clone(), time))
                    .await;
                Ok(response
                    .map_err(|status| explain_unimplemented(leader, status))?
                    .into_inner())
            },
        )
        .await
}

/// Replaces `Unimplemented` from an older scheduler with an error that says which store to upgrade.
pub(crate) fn explain_unimplemented(store_id: u64, status: Status) -> Status {
    match status.code() {
        Code::Unimplemented => Status::invalid_argument(format!(
            "this needs cluster level {MEMBERSHIP_LEVEL}: upgrade store {store_id}"
        )),
        _ => status,
    }
}

fn check(cluster: &Cluster, own: &StoreIdent, message: &JoinRequest) -> Result<Store, String> {
    if message.cluster_token_hash != own.cluster_token_hash {
        return Err(
            "wrong cluster token: use the same --cluster-token as the other nodes".to_owned(),
        );
    }
    let store = message.store.clone().unwrap_or_default();
    check_address("the advertised address ", &store.address).map_err(|error| error.to_string())?;
    let level = cluster.decisions().known().level;
    if level_of(&store) < level {
        return Err(format!(
            "the new node does not support cluster level {level}: upgrade it"
        ));
    }
    check_election_timeout(cluster, "the new node", message.election_timeout_us)?;
    Ok(store)
}

/// Verifies that the new node, rather than another store, is listening at `address`.
async fn probe(cluster: &Cluster, address: &str, incarnation: u64) -> Result<(), String> {
    let read = async { dial(address, PROBE_TIME, None).await?.read_u64().await };
    let cause = match timeout(PROBE_TIME, read).await {
        Ok(Ok(found)) if found == incarnation => return Ok(()),
        Ok(Ok(_)) => "another process responds".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "no response".to_owned(),
    };
    let owner = cluster
        .store_at(address)
        .map(|id| format!(", the address of store {id}"));
    Err(format!(
        "store {} cannot reach the new node at {address}{} ({cause}): check --advertise-addr and firewalls",
        cluster.store_id,
        owner.unwrap_or_default()
    ))
}
