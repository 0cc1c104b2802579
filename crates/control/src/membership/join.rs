//! The new node's side of a join, and the membership check when it restarts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use slog::{Logger, info};
use strata_proto::metapb::Store;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{ClusterDecisions, JoinRequest, JoinResponse, StoreIdent};
use strata_scheduler::find_record;
use strata_socket::Security;
use strata_storage::bootstrap::{layout_of_ident, token_hash};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::{Standing, contradict, own_store, standing};
use crate::cluster::Cluster;
use crate::config::options::{DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions};
use crate::node::open::random_number;
use crate::overview::root_cause;
use crate::pd::ReportQueue;

/// How long a new node tries to reach the cluster.
const JOIN_TIME: Duration = Duration::from_secs(60);
/// Timeout of one `Join` call. It allows for the member's probe of this node, an election in region
/// 1, and the write to the store list.
const ATTEMPT_TIME: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A store's identity and its cluster's decisions.
pub(crate) struct Joined {
    pub(crate) ident: StoreIdent,
    pub(crate) decisions: ClusterDecisions,
}

/// A node that has bound its port but is not serving yet.
pub(crate) struct Joiner {
    pub(crate) options: NodeOptions,
    pub(crate) listener: TcpListener,
    pub(crate) security: Option<Arc<Security>>,
    pub(crate) logger: Logger,
}

impl Joiner {
    /// Calls `Join` on the nodes listed in `--join`. `own` and `known` are the identity and the
    /// decisions found in the data directory. Returns `None` if no node responds but `known` has a
    /// store list, which is enough to start.
    pub(crate) async fn join(
        &self,
        own: Option<&StoreIdent>,
        known: &ClusterDecisions,
        interrupted: impl Future<Output = ()>,
    ) -> Result<Option<Joined>, NodeError> {
        let token = self
            .options
            .cluster_token
            .as_deref()
            .unwrap_or(DEFAULT_CLUSTER_TOKEN);
        let request = JoinRequest {
            store: Some(own_store(&self.options)),
            incarnation: own.map_or_else(random_number, |own| Ok(own.incarnation))?,
            cluster_token_hash: token_hash(token),
            election_timeout_us: self.options.config.raft.election_timeout().as_micros() as u64,
            is_restart: own.is_some(),
        };
        tokio::select! {
            joined = self.request_join(&request, own, known) => joined.map_err(NodeError::Refused),
            never = self.respond_to_probes(request.incarnation), if own.is_none() => match never {},
            () = interrupted, if known.stores.is_none() => Err(NodeError::Refused("interrupted: run the same command to join".to_owned())),
        }
    }

    async fn respond_to_probes(&self, incarnation: u64) -> std::convert::Infallible {
        loop {
            match self.listener.accept().await {
                // Eight bytes always fit in a new socket's buffer, so this does not block.
                Ok((mut socket, _)) => _ = socket.write_u64(incarnation).await,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn request_join(
        &self,
        request: &JoinRequest,
        own: Option<&StoreIdent>,
        known: &ClusterDecisions,
    ) -> Result<Option<Joined>, String> {
        let is_optional = known.stores.is_some();
        let dialer = dialer(&self.options, self.security.clone());
        let others = dialer.addresses();
        if others.is_empty() && !is_optional {
            return Err(
                "--join lists only this node: specify the address of a running node".to_owned(),
            );
        }
        // A restarting node waits only briefly, because the other nodes may be starting too.
        let time = if is_optional {
            self.options.config.transport.handshake_time
        } else {
            ATTEMPT_TIME
        };
        let (end, mut failures) = (Instant::now() + JOIN_TIME, BTreeMap::new());
        while Instant::now() < end {
            let mut calls: FuturesUnordered<_> = others
                .keys()
                .map(|number| call(&dialer, *number, request, time))
                .collect();
            let mut refusal = None;
            while let Some((number, response)) = calls.next().await {
                let address = &others[&number];
                // An unrelated process may be listening at a retired node's address. Its errors
                // must not prevent a member from starting.
                let may_refuse = !is_optional || response.is_ok();
                match response
                    .and_then(|response| accept(response, own, known, request.incarnation))
                {
                    Ok(joined) => return Ok(Some(joined)),
                    Err(status)
                        if may_refuse
                            && matches!(
                                status.code(),
                                Code::InvalidArgument
                                    | Code::Unauthenticated
                                    | Code::PermissionDenied
                            ) =>
                    {
                        refusal = Some(format!(
                            "cannot join through {address}: {}",
                            status.message()
                        ));
                    }
                    Err(status) => {
                        let failure = format!("{address}: {}", root_cause(&status));
                        if failures.insert(number, failure.clone()).as_ref() != Some(&failure) {
                            info!(self.logger, "a node listed in --join is unavailable"; "reason" => failure);
                        }
                    }
                }
            }
            if let Some(refusal) = refusal {
                return Err(refusal);
            }
            if is_optional {
                return Ok(None);
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(format!(
            "cannot join within {JOIN_TIME:?}: {}",
            Vec::from_iter(failures.into_values()).join("; ")
        ))
    }
}

/// Announces this node's address to the nodes listed in `--join` until it has caught up, because
/// all addresses in its store list may be outdated.
pub(crate) async fn announce(
    options: NodeOptions,
    cluster: Arc<Cluster>,
    reports: Arc<ReportQueue>,
    mut stopping: watch::Receiver<bool>,
) {
    let dialer = dialer(&options, cluster.security.clone());
    let request = JoinRequest {
        store: Some(Store {
            id: cluster.store_id,
            ..own_store(&options)
        }),
        incarnation: cluster.incarnation,
        is_restart: true,
        ..JoinRequest::default()
    };
    let announcing = async {
        while reports.lag().is_some() {
            let calls = dialer.others().into_iter().map(|number| {
                call(
                    &dialer,
                    number,
                    &request,
                    options.config.transport.handshake_time,
                )
            });
            futures::future::join_all(calls).await;
            sleep(options.config.transport.reconnect_max).await;
        }
    };
    tokio::select! {
        () = announcing => {}
        _ = stopping.changed() => {}
    }
}

/// Returns an address book of the other nodes listed in `--join`, numbered from 1.
fn dialer(options: &NodeOptions, security: Option<Arc<Security>>) -> Cluster {
    let others = options
        .join
        .iter()
        .filter(|address| *address != options.advertised());
    Cluster::new(
        0,
        0,
        0,
        0,
        (1..).zip(others.cloned()).collect(),
        &options.config,
    )
    .with_security(security)
}

async fn call(
    dialer: &Cluster,
    number: u64,
    request: &JoinRequest,
    time: Duration,
) -> (u64, Result<JoinResponse, Status>) {
    let Some(channel) = dialer.channel(number) else {
        return (number, Err(Status::invalid_argument("invalid address")));
    };
    let response = match timeout(
        time,
        StoreTransportClient::new(channel).join(request.clone()),
    )
    .await
    {
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(Status::invalid_argument(
            "it runs an older version: upgrade all nodes first",
        )),
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::unavailable("no response")),
    };
    (number, response)
}

fn accept(
    response: JoinResponse,
    own: Option<&StoreIdent>,
    known: &ClusterDecisions,
    incarnation: u64,
) -> Result<Joined, Status> {
    let (remote_ident, decisions) = (
        response.ident.unwrap_or_default(),
        response.decisions.unwrap_or_default(),
    );
    let ident = own.unwrap_or(&remote_ident).clone();
    let standing = standing(&decisions, ident.store_id, incarnation);
    // A contradiction from the cluster's only bootstrap node may mean that it has lost its data. Do
    // not treat that as fatal: this node must start, because its handshake is what makes the wiped
    // node stop.
    if let [first] = ident.initial_stores[..]
        && first != ident.store_id
        && contradict(known, &decisions)
    {
        let address = |of: &ClusterDecisions| {
            Some(find_record(of.stores.as_ref()?, first)?.0.address.clone())
        };
        if address(known) == address(&decisions) {
            return Err(Status::unavailable(format!(
                "store {first} has another data directory"
            )));
        }
    }
    // Check the incarnations as well as the cluster ID, because clusters that were bootstrapped
    // with the same flags have the same ID.
    if remote_ident.cluster_id != ident.cluster_id
        || standing == Standing::Superseded
        || contradict(known, &decisions)
    {
        return Err(Status::invalid_argument(
            "it belongs to a different cluster than this data directory: check --join and \
             --data-dir; a new store needs an empty directory",
        ));
    }
    if standing == Standing::Unlisted
        || ident.incarnation != incarnation
        || layout_of_ident(&ident).is_err()
    {
        return Err(Status::unavailable(
            "its store list does not include this store",
        ));
    }
    Ok(Joined { ident, decisions })
}
