//! Creates scheduler clients: from a list of endpoints, or from another client.

use super::{Scheduler, Shared};
use crate::channels::{self, Channels};
use crate::connection::OwnNode;
use crate::endpoints::Endpoints;
use crate::environment::Environment;
use crate::{Error, Options, Result};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use strata_net::Security;

impl Scheduler {
    /// Connects to a cluster through one or more of its nodes, each given as `HOST:PORT`. A host
    /// name may have the addresses of several nodes.
    ///
    /// # Errors
    /// [`Error::BadEndpoint`] if the list is empty or an endpoint is invalid, [`Error::Refused`] if
    /// access control does not know the caller, and [`Error::Exhausted`] if no node responds in
    /// time.
    pub async fn connect<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self> {
        Self::connect_with(endpoints, options, None).await
    }

    /// Like [`Scheduler::connect`], but uses TLS if `security` is set.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    pub async fn connect_with<S: AsRef<str>>(
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let scheduler = Self::new_in(Environment::default(), endpoints, options, security)?;
        scheduler.members().await?;
        Ok(scheduler)
    }

    /// Creates a client that learns the cluster ID from its first member list.
    pub(crate) fn new_in<S: AsRef<str>>(
        environment: Environment,
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let is_secure = |endpoint: &&S| endpoint.as_ref().trim().starts_with("https://");
        if let (None, Some(endpoint)) = (&security, endpoints.iter().find(is_secure)) {
            return Err(Error::BadEndpoint {
                endpoint: endpoint.as_ref().into(),
                reason: "https:// needs certificates".into(),
            });
        }
        let addresses = endpoints
            .iter()
            .map(|endpoint| channels::normalize(endpoint.as_ref()))
            .collect::<Result<Vec<_>>>()?;
        let endpoints = Endpoints::new(addresses).ok_or_else(|| Error::BadEndpoint {
            endpoint: String::new(),
            reason: "the list of endpoints is empty".into(),
        })?;
        Ok(Self {
            shared: Arc::new(Shared {
                environment,
                channels: Channels::new(&options, security),
                options,
                endpoints: Arc::new(endpoints),
                operations: AtomicU64::new(0),
                last_failure: Mutex::default(),
            }),
        })
    }

    /// Returns a client of the same cluster with other options. It shares this client's
    /// connections, which keep their original options. Use this instead of connecting to
    /// [`Self::endpoints`] again, because an advertised address among them could lead to another
    /// cluster.
    pub fn with_options(&self, options: Options) -> Scheduler {
        self.derive(options, self.channels().clone())
    }

    fn derive(&self, options: Options, channels: Channels) -> Scheduler {
        let shared = Arc::new(Shared {
            environment: self.environment().clone(),
            options,
            channels,
            endpoints: self.shared.endpoints.clone(),
            operations: AtomicU64::new(0),
            last_failure: Mutex::default(),
        });
        Self { shared }
    }
}

/// Returns a client whose calls have only the rights of `user`, as do those of all clients
/// created from it. It shares connections with `scheduler`, but no stream. Stores accept such calls
/// only from nodes.
///
/// # Errors
/// [`Error::InvalidArgument`] if the name cannot be sent in a header.
pub fn acting_for(scheduler: &Scheduler, user: &str) -> Result<Scheduler> {
    let mut options = scheduler.options().clone();
    // Users must not back off in step.
    options.seed = options.seed.wrapping_add(scheduler.next_operation());
    Ok(scheduler.derive(options, scheduler.channels().acting_for(user)?))
}

/// Like [`Scheduler::connect_with`], for a client that runs inside `node`.
///
/// # Errors
/// Same as [`Scheduler::connect`].
pub async fn connect_inside(
    node: OwnNode,
    options: Options,
    security: Option<Arc<Security>>,
) -> Result<Scheduler> {
    let dialing = Scheduler::new_in(Environment::default(), &[&node.address], options, security)?;
    let mut channels = dialing.channels().clone();
    channels.own_node = Some(node);
    let scheduler = dialing.derive(dialing.options().clone(), channels);
    scheduler.members().await?;
    Ok(scheduler)
}
