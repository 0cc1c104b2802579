//! Raw clients: the production `RawClient` and `Clerk` in a simulated cluster.
//!
//! | module | responsibility |
//! |---|---|
//! | `workload`, `operation` | draw operations, and map them to requests and history entries |
//! | `caller`, `shared` | the applications that call the production client |
//! | `steady` | a background load for scenarios |
//! | `transport` | the production client's environment |
//! | `lookups`, `wire` | replace the server's PD service and its conversion of messages |
//! | `attempts` | records each request, and checks what the client reports about it |
//! | `calls` | carries requests and responses, with faults |

pub(crate) mod attempts;
mod caller;
pub(crate) mod calls;
pub(crate) mod lookups;
pub(crate) mod operation;
pub(crate) mod shared;
pub(crate) mod steady;
mod transport;
pub(crate) mod wire;
pub(crate) mod workload;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use strata_raftstore::RegionResponse;

use crate::cluster::Cluster;
use crate::tasks::Process;
use attempts::Attempt;
use caller::Caller;
use operation::ClientOperation;
use workload::Workload;

/// Identifies a client.
pub type ClientId = u64;

/// The simulator's records about a client.
#[derive(Default)]
pub(crate) struct Client {
    /// Operations that are executed before the workload's operations.
    queue: VecDeque<ClientOperation>,
    workload: Option<Workload>,
    /// Whether all writes use sessions.
    is_clerk: bool,
    /// A store that receives the next attempt directly.
    first_store: Option<u64>,
    has_operation: bool,
    /// The caller, while it has nothing to do.
    parked: Option<Caller>,
    /// All requests without a session, in the order in which they were sent.
    attempts: Vec<Attempt>,
    /// Number of acknowledged operations.
    acknowledged: u64,
    last_response: Option<RegionResponse>,
}

impl Client {
    fn of(cluster: &mut Cluster, id: ClientId) -> &mut Client {
        let client = cluster.clients.get_mut(&id);
        client.unwrap_or_else(|| panic!("no client {id}"))
    }

    fn is_idle(&self) -> bool {
        !self.has_operation && self.queue.is_empty() && self.workload.is_none()
    }

    fn register(self, cluster: &mut Cluster) -> ClientId {
        if let Some(workload) = &self.workload {
            cluster.history_keys.extend(workload.history_keys());
            cluster.group_ends.extend(workload.group_ends());
        }
        let id = cluster.clients.len() as u64 + 1;
        cluster.clients.insert(id, self);
        id
    }

    fn start(self, cluster: &mut Cluster) -> ClientId {
        let id = self.register(cluster);
        Caller::new(cluster, id).spawn(cluster);
        id
    }

    fn execute(
        mut self,
        cluster: &mut Cluster,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        self.queue.push_back(operation);
        let id = self.start(cluster);
        cluster.run_until(limit, |cluster| cluster.has_finished(id));
        // A request that is still in flight continues, and stays in the history.
        cluster.executor.end(Process::RawClient(id));
        let client = Client::of(cluster, id);
        client.queue.clear();
        client.has_operation = false;
        client.parked = None;
        client.last_response.take()
    }
}

impl Cluster {
    /// Adds a client with a workload, and starts it immediately.
    pub fn add_client(&mut self, workload: Workload) -> ClientId {
        let client = Client {
            workload: Some(workload),
            ..Client::default()
        };
        client.start(self)
    }

    /// Adds a clerk. It starts immediately if it has a workload, and otherwise waits for
    /// [`Cluster::order`].
    pub fn add_clerk(&mut self, workload: Option<Workload>) -> ClientId {
        let client = Client {
            workload,
            is_clerk: true,
            ..Client::default()
        };
        client.start(self)
    }

    /// Queues an operation for a clerk.
    ///
    /// # Panics
    /// If there is no such client.
    pub fn order(&mut self, client: ClientId, operation: ClientOperation) {
        let client = Client::of(self, client);
        client.queue.push_back(operation);
        if let Some(caller) = client.parked.take() {
            caller.spawn(self);
        }
    }

    /// Returns whether a client has finished all queued operations.
    ///
    /// # Panics
    /// If there is no such client.
    #[must_use]
    pub fn has_finished(&self, client: ClientId) -> bool {
        self.clients[&client].is_idle()
    }

    /// Returns the response to the last acknowledged operation of a client.
    ///
    /// # Panics
    /// If there is no such client.
    #[must_use]
    pub fn last_response(&self, client: ClientId) -> Option<&RegionResponse> {
        self.clients[&client].last_response.as_ref()
    }

    /// Ends all workloads. Clients still finish their current operations.
    pub fn stop_clients(&mut self) {
        for client in self.clients.values_mut() {
            client.workload = None;
        }
    }

    /// Returns whether all clients have finished.
    #[must_use]
    pub fn clients_are_idle(&self) -> bool {
        self.clients.values().all(Client::is_idle)
    }

    /// Returns the number of acknowledged operations of all clients.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.clients
            .values()
            .map(|client| client.acknowledged)
            .sum()
    }

    /// Executes one operation through a new client, retrying until it is acknowledged. Returns
    /// `None` if it is not acknowledged within `limit`.
    pub fn execute(
        &mut self,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        Client::default().execute(self, operation, limit)
    }

    /// Like [`Cluster::execute`], but the first attempt goes directly to `store`.
    pub fn execute_at(
        &mut self,
        store: u64,
        operation: ClientOperation,
        limit: Duration,
    ) -> Option<RegionResponse> {
        let client = Client {
            first_store: Some(store),
            ..Client::default()
        };
        client.execute(self, operation, limit)
    }

    /// Puts a value, with retries for up to 20 s.
    ///
    /// # Panics
    /// If the put was not acknowledged.
    pub fn put(&mut self, key: &str, value: &str) {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        self.must(ClientOperation::Put(key, value));
    }

    /// Gets a value, with retries for up to 20 s.
    ///
    /// # Panics
    /// If there was no response.
    pub fn get(&mut self, key: &str) -> Option<Bytes> {
        match self.must(ClientOperation::Get(key.to_owned().into())) {
            RegionResponse::Value(value) => value,
            other => panic!("{other:?} is not a response to a get"),
        }
    }

    /// Executes an operation, with retries for up to 20 s.
    ///
    /// # Panics
    /// If the operation was not acknowledged.
    pub fn must(&mut self, operation: ClientOperation) -> RegionResponse {
        let shown = format!("{operation:?}");
        self.execute(operation, Duration::from_secs(20))
            .unwrap_or_else(|| panic!("{shown} was not acknowledged\n{}", self.trace))
    }
}
