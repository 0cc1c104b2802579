//! What the requests of a node share.

use std::sync::Arc;

use strata_client::Scheduler;
use strata_client::internal::{Environment, simulation};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Settings;
use crate::budget::MemoryBudget;
use crate::clients::Users;
use crate::clients::clerks::Clerks;
use crate::clients::hints::Hints;
use crate::listings::Listings;
use crate::problem::{Code, Result};
use crate::turns::{HistoryTurns, Turns};
use crate::watch::{Feeds, Watches};

/// Maximum number of requests that wait for a change or a lock.
pub(crate) const WAITERS_MAX: usize = 4096;
/// Maximum number of HTTP requests that a node serves at a time. A request stops counting when it
/// begins to wait for a key to change or for a lock, and a watch when its stream has begun. Both
/// have limits of their own.
pub(crate) const REQUESTS_MAX: usize = 1024;
/// An HTTP request that waits for keys to change reads them again when it is woken. At most this
/// many of those reads run at a time. The attempts of requests that wait outside a lock's full
/// queue count too.
const WAITERS_READS_MAX: usize = 32;

/// Serves the HTTP API of one node.
pub struct Gateway {
    pub(crate) settings: Settings,
    pub(crate) environment: Environment,
    pub(crate) users: Users,
    pub(crate) clerks: Clerks,
    pub(crate) hints: Hints,
    pub(crate) budget: Arc<MemoryBudget>,
    pub(crate) requests: Arc<Semaphore>,
    pub(crate) waiters: Arc<Semaphore>,
    /// Limits the reads of requests whose wait has ended. One commit may wake thousands of them,
    /// and without a limit of their own, ordinary reads would queue behind them all.
    pub(crate) waiters_reads: Turns,
    pub(crate) scans: Turns,
    /// Separate from `scans`, so that short reads do not wait for long ones.
    pub(crate) gets: Turns,
    pub(crate) histories: HistoryTurns,
    pub(crate) watches: Arc<Watches>,
    pub(crate) feeds: Feeds,
    pub(crate) listings: Listings,
}

impl Gateway {
    /// Creates a gateway, which connects to the cluster at its first request.
    pub fn new(settings: Settings) -> Arc<Self> {
        Self::with_client(settings, None)
    }

    /// Like [`Self::new`]. Given a client, such as the simulator's, the gateway uses its connections, clock
    /// and executor instead of `settings.node` and tokio.
    pub fn with_client(settings: Settings, client: Option<Scheduler>) -> Arc<Self> {
        let environment = client
            .as_ref()
            .map(simulation::environment)
            .unwrap_or_default();
        let budget = MemoryBudget::new(settings.memory_bytes);
        let watches = Watches::new(
            &environment,
            settings.memory_bytes / 2,
            settings.wait_bytes,
            settings.is_cut_off.clone(),
        );
        Arc::new(Self {
            users: Users::new(&settings, client),
            clerks: Clerks::default(),
            hints: Hints::new(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            waiters: Arc::new(Semaphore::new(WAITERS_MAX)),
            waiters_reads: Turns::new(&environment, WAITERS_READS_MAX),
            scans: Turns::within(&environment, settings.memory_bytes),
            gets: Turns::within(&environment, settings.memory_bytes),
            histories: HistoryTurns::within(&environment, settings.memory_bytes),
            feeds: Feeds::new(watches.clone()),
            watches,
            listings: Listings::default(),
            budget,
            environment,
            settings,
        })
    }

    /// Counts a request against [`REQUESTS_MAX`].
    pub(crate) fn admit(&self) -> Result<OwnedSemaphorePermit> {
        self.requests.clone().try_acquire_owned().map_err(|_| {
            Code::Unavailable.because(format!(
                "the node is serving {REQUESTS_MAX} requests: try again"
            ))
        })
    }

    /// Returns the number of open watches and waiting requests.
    pub fn watchers(&self) -> usize {
        self.watches.count() + WAITERS_MAX - self.waiters.available_permits()
    }

    /// Returns how many bytes bodies, responses, waiting requests and watches use.
    pub fn memory_used(&self) -> usize {
        self.budget.used() + self.watches.memory_used()
    }
}
