//! Sends scheduler calls to a node that works.
//!
//! A node may be down, frozen, or cut off from the other nodes. A frozen node accepts connections
//! but never responds. A node that is cut off responds to `GetMembers`, but names no leader.

use super::{PdResponse, Scheduler};
use crate::budget::RetryBudget;
use crate::error::first_line;
use crate::rpc::{self, denial, is_final};
use crate::{Connection, Error, Result};
use futures::stream::{FuturesUnordered, StreamExt};
use std::future::Future;
use std::time::Duration;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{self, GetMembersResponse};
use strata_proto::refusal::{BOOTSTRAPPING, STORE_REMOVED};

/// Timeout of one attempt. A node spends at most 500 ms on forwarding the call to the scheduler's
/// leader. The remaining time allows for network delays.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long to wait for a node's member list before the next node is called as well.
const NEXT_NODE_DELAY: Duration = Duration::from_millis(250);
/// When this many nodes have reported that they know no leader, the client stops asking further
/// nodes for the scheduler's leader.
const LEADERLESS_MAX: usize = 3;

/// Why a call to one node failed.
enum Failed {
    /// Another node or a later attempt may succeed.
    Transient(String),
    /// The node's store was removed from the cluster.
    Removed(String),
    /// The node refused the call.
    Final(Error),
}

impl Scheduler {
    /// Calls the PD service of each node in turn until one responds or the budget runs out.
    pub(crate) async fn unary<T, F, Fut>(&self, budget: &mut RetryBudget, call: F) -> Result<T>
    where
        T: PdResponse,
        F: Fn(PdClient<Connection>, pdpb::RequestHeader, Duration) -> Fut,
        Fut: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        let call = |connection, header, time| call(pd_client(connection), header, time);
        self.unary_on_connection(budget, call).await
    }

    /// Like [`Scheduler::unary`], for any service.
    pub(crate) async fn unary_on_connection<T, F, Fut>(
        &self,
        budget: &mut RetryBudget,
        call: F,
    ) -> Result<T>
    where
        T: PdResponse,
        F: Fn(Connection, pdpb::RequestHeader, Duration) -> Fut,
        Fut: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        let endpoints = &self.shared.endpoints;
        let mut failures = 0;
        loop {
            let time = budget.next_attempt(ATTEMPT_TIMEOUT)?;
            let (address, nodes) = endpoints.preferred();
            match self.call_node(&address, time, &call).await {
                Ok(response) => return Ok(response),
                Err(Failed::Final(error)) => return Err(error),
                Err(Failed::Transient(reason)) => budget.note(reason),
                // The node's store was removed from the cluster. Ask the node for the addresses of
                // the remaining nodes, and then stop using it.
                Err(Failed::Removed(reason)) => {
                    budget.note(reason);
                    let time = budget.next_attempt(ATTEMPT_TIMEOUT)?;
                    if let Ok(members) = self.members_at(&address, time).await {
                        self.learn_members(&members);
                        endpoints.forget(&address);
                    }
                }
            }
            endpoints.avoid(&address);
            failures += 1;
            if failures % nodes == 0 {
                self.look_up_names(budget).await;
                budget.pause(Duration::ZERO).await;
            }
        }
    }

    /// Like [`Scheduler::members`], but uses the caller's `budget` instead of starting a new one.
    pub(crate) async fn members_within(
        &self,
        budget: &mut RetryBudget,
    ) -> Result<GetMembersResponse> {
        loop {
            if let Some((address, response)) = self.find_members(budget).await? {
                self.check_cluster(&response)?;
                self.learn_members(&response);
                match response.leader {
                    Some(_) => self.shared.endpoints.prefer(&address),
                    None => self.shared.endpoints.avoid(&address),
                }
                return Ok(response);
            }
            budget.pause(Duration::ZERO).await;
            if budget.left().is_zero() {
                return Err(budget.timeout_error());
            }
        }
    }

    /// Returns a member list and the address of the node that sent it. Prefers the first list that
    /// names a leader, and otherwise returns any list. Calls each node at most once, and does not
    /// wait for a slow node before calling the next.
    async fn find_members(
        &self,
        budget: &mut RetryBudget,
    ) -> Result<Option<(String, GetMembersResponse)>> {
        let mut untried = self.shared.endpoints.in_turn();
        let mut calls = FuturesUnordered::new();
        let (mut leaderless, mut refusal, mut has_looked_up) = (Vec::new(), None, false);
        loop {
            if untried.is_empty() && !std::mem::replace(&mut has_looked_up, true) {
                untried.extend(self.look_up_names(budget).await);
            }
            if leaderless.len() < LEADERLESS_MAX
                && let Some(address) = untried.pop_front()
                && let Ok(time) = budget.next_attempt(ATTEMPT_TIMEOUT)
            {
                calls.push(async move {
                    let result = self.members_at(&address, time).await;
                    (address, result)
                });
            }
            let next = self.environment().timeout(NEXT_NODE_DELAY, calls.next());
            let (address, result) = match next.await {
                Some(Some(ended)) => ended,
                Some(None) => break,
                None => continue,
            };
            match result {
                Ok(response) if response.leader.is_some() => return Ok(Some((address, response))),
                Ok(response) => leaderless.push((address, response)),
                // One node has said that the new cluster is waiting for another to start. Keep that
                // as the reason for the failure, because it explains more than the missing node's
                // silence.
                Err(Failed::Transient(_)) if BOOTSTRAPPING.matches(budget.last()) => {}
                Err(Failed::Transient(reason) | Failed::Removed(reason)) => budget.note(reason),
                // All nodes enforce the same access policy, so trying another node is pointless.
                Err(Failed::Final(denied @ Error::Refused { .. })) => return Err(denied),
                // Keep trying the other nodes. This address may have been taken over by another
                // cluster, while the other addresses are still valid.
                Err(Failed::Final(error)) => refusal = refusal.or(Some(error)),
            }
        }
        match (leaderless.into_iter().next(), refusal) {
            (None, Some(refusal)) => Err(refusal),
            (found, _) => Ok(found),
        }
    }

    /// Returns the new endpoints to which the listed names lead. A simulator has no resolver.
    async fn look_up_names(&self, budget: &RetryBudget) -> Vec<String> {
        if self.environment().simulator().is_some() {
            return Vec::new();
        }
        let found = Box::pin(tokio::time::timeout(budget.left(), self.nodes().look_up()));
        found.await.unwrap_or_default()
    }

    async fn members_at(
        &self,
        address: &str,
        time: Duration,
    ) -> Result<GetMembersResponse, Failed> {
        let call = |connection, header, time| {
            let request = pdpb::GetMembersRequest {
                header: Some(header),
            };
            self.environment().get_members(connection, request, time)
        };
        self.call_node(address, time, &call).await
    }

    /// Makes one attempt on one node.
    async fn call_node<T, F, Fut>(
        &self,
        address: &str,
        time: Duration,
        call: &F,
    ) -> Result<T, Failed>
    where
        T: PdResponse,
        F: Fn(Connection, pdpb::RequestHeader, Duration) -> Fut,
        Fut: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        let connection = self.channels().to(address).map_err(Failed::Final)?;
        let transient = |reason: String| Failed::Transient(self.record_failure(address, reason));
        let response = self
            .environment()
            .timeout(time, call(connection, self.header(), time))
            .await
            .ok_or_else(|| transient(format!("no response within {time:?}")))?
            .map_err(|status| {
                let message = rpc::describe(&status);
                if let Some(denied) = denial(&status) {
                    Failed::Final(denied)
                } else if rpc::is_other_cluster(&status) && self.nodes().can_do_without(address) {
                    // An address that the cluster advertises may lead to another cluster from this
                    // machine, for example beyond a forwarded port. The client's own cluster may
                    // still be at its endpoints, so the error is not final.
                    transient(message)
                } else if is_final(&status) {
                    let kind = pdpb::ErrorType::Unknown as i32;
                    Failed::Final(Error::Scheduler { kind, message })
                } else if STORE_REMOVED.matches(status.message()) {
                    Failed::Removed(format!("{address}: {message}"))
                } else {
                    transient(message)
                }
            })?
            .into_inner();
        match response.header().and_then(|header| header.error.as_ref()) {
            None => Ok(response),
            // The cluster is still starting.
            Some(error) if error.r#type == pdpb::ErrorType::NotBootstrapped as i32 => {
                Err(transient(first_line(&error.message)))
            }
            Some(error) => Err(Failed::Final(Error::Scheduler {
                kind: error.r#type,
                message: first_line(&error.message),
            })),
        }
    }

    fn learn_members(&self, response: &GetMembersResponse) {
        let members = response.members.iter();
        for url in members.flat_map(|member| &member.client_urls) {
            self.shared.endpoints.learn(url);
        }
    }
}

fn pd_client(connection: Connection) -> PdClient<Connection> {
    PdClient::new(connection).max_decoding_message_size(rpc::MESSAGE_BYTES_MAX)
}
