//! How a store finds the members whose addresses have changed.
//!
//! A node that restarts at a new address reports that to the scheduler. But if many nodes move at
//! once, region 1 has no majority, and the store list cannot be updated until they have found each
//! other.
//!
//! While a member is unreachable, a store therefore sends a *query* to each address on its command
//! line, and to one connected member after another. The query announces this store's address. The
//! response identifies its sender, and lists the members to which that sender is connected. Stores
//! therefore find each other if their command lines and working addresses form a connected graph.
//!
//! A query is a `Join` call for a restart. Both sides treat what they learn as hints, which a
//! handshake must confirm (`addresses`).

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use strata_proto::stratapb::{JoinRequest, JoinResponse, StoreIdent, StoreProcess};

use super::{Cluster, Dialer};
use crate::host::within;

/// The pause before each round of queries. It doubles for as long as a member is unreachable.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

impl Cluster {
    /// Searches for unreachable members, and never returns. `seeds` are the other nodes' addresses
    /// on the command line, and `time` is the timeout of a query.
    pub async fn discover(&self, dialer: &impl Dialer, seeds: &[String], time: Duration) {
        *self.seeds.lock() = seeds.to_vec();
        let is_incomplete = |cluster: &Cluster| cluster.connected().len() < cluster.others().len();
        let (mut pause, mut round) = (PAUSE_MIN, 0);
        loop {
            dialer.sleep(pause).await;
            if !is_incomplete(self) {
                self.wait_until(is_incomplete).await;
                pause = PAUSE_MIN;
                continue;
            }
            let connected = Vec::from_iter(self.connected().into_iter().map(|other| other.address));
            let unconnected = seeds.iter().filter(|seed| !connected.contains(seed));
            let targets = unconnected.chain(connected.get(round % connected.len().max(1)));
            let targets = Vec::from_iter(targets.filter(|at| !self.book.avoids(at)).cloned());
            let targets = dialer.expand(&targets).await;
            let (mut calls, deadline) = (FuturesUnordered::new(), dialer.now() + time);
            for address in &targets {
                calls.push(within(dialer, deadline, dialer.join(address, self.query())));
            }
            while let Some(response) = calls.next().await {
                if let Some(Ok(response)) = response {
                    self.take_hints(&response);
                }
            }
            (pause, round) = (PAUSE_MAX.min(pause * 2), round + 1);
        }
    }

    /// Builds this store's query.
    pub(crate) fn query(&self) -> JoinRequest {
        JoinRequest {
            store: Some(self.process.store.clone()),
            incarnation: self.incarnation,
            is_restart: true,
            is_query: true,
            ..JoinRequest::default()
        }
    }

    /// Responds to a query, or to a node that restarts with `--join`.
    pub fn on_restart(&self, request: &JoinRequest) -> JoinResponse {
        let sender = request.store.clone().unwrap_or_default();
        if self.decisions.listed_incarnation(sender.id) == Some(request.incarnation) {
            self.book.hint(sender.id, &sender.address);
        }
        JoinResponse {
            ident: Some(StoreIdent {
                cluster_id: self.cluster_id,
                store_id: self.store_id,
                incarnation: self.incarnation,
                ..StoreIdent::default()
            }),
            decisions: (!request.is_query).then(|| self.decisions.to_send(0)),
            process: Some(StoreProcess {
                store_id: self.store_id,
                address: self.process.store.address.clone(),
                boot: self.process.boot,
            }),
            is_copy: self.reverted().is_some() || self.book.avoids(&sender.address),
            connected: self.connected(),
        }
    }

    fn take_hints(&self, response: &JoinResponse) {
        // Compare incarnations, because clusters that were bootstrapped with the same flags have
        // the same ID. A sender that joined too recently to be listed here connects to this store.
        if let Some(sender) = &response.ident
            && sender.cluster_id == self.cluster_id
            && self.decisions.listed_incarnation(sender.store_id) == Some(sender.incarnation)
        {
            for process in response.process.iter().chain(&response.connected) {
                self.book.hint(process.store_id, &process.address);
            }
        }
    }
}
