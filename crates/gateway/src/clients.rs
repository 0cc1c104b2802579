//! The clients of each user. Those with the node's own rights never leave this module.

pub(crate) mod clerks;
pub(crate) mod hints;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use strata_client::internal::{OwnNode, acting_for, connect_inside};
use strata_client::{Admin, Keyspace, Options, RawClient, Scheduler, Security, TxnClient};

use crate::Settings;
use crate::problem::{Code, Result};

/// Maximum number of users whose clients are cached.
const USERS_MAX: usize = 256;
/// How long the ID of a keyspace is cached. The name may pass to a new keyspace.
const KEYSPACE_TIME: Duration = Duration::from_secs(1);

/// Clients with one user's rights, in API v1 or one keyspace.
#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) raw: RawClient,
    pub(crate) txn: TxnClient,
    pub(crate) scope: Scope,
}

/// Clients of equal scopes see the same keys.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Scope {
    user: Option<String>,
    keyspace_id: Option<u32>,
}

pub(crate) struct Users {
    own_node: OwnNode,
    security: Option<Arc<Security>>,
    /// Holds the connections that all users share.
    node: Mutex<Option<Scheduler>>,
    by_name: Mutex<HashMap<Option<String>, Arc<User>>>,
}

struct User {
    clients: Clients,
    used_at: Mutex<Instant>,
    keyspaces: Mutex<HashMap<String, (Keyspace, Instant)>>,
}

impl Users {
    pub(crate) fn new(settings: &Settings, node: Option<Scheduler>) -> Self {
        Self {
            own_node: settings.node.clone(),
            security: settings.security.clone(),
            node: Mutex::new(node),
            by_name: Mutex::default(),
        }
    }

    pub(crate) async fn clients(
        &self,
        name: &Option<String>,
        keyspace: Option<String>,
    ) -> Result<Clients> {
        let cached = self.by_name.lock().get(name).cloned();
        let user = match cached {
            Some(user) => user,
            None => Box::pin(self.add(name)).await?,
        };
        *user.used_at.lock() = Instant::now();
        let mut clients = user.clients.clone();
        if let Some(name) = keyspace {
            let keyspace = user.keyspace(name).await?;
            clients.raw = clients.raw.with_keyspace(keyspace);
            clients.txn = clients.txn.with_keyspace(keyspace);
            clients.scope.keyspace_id = Some(keyspace.id());
        }
        Ok(clients)
    }

    async fn add(&self, name: &Option<String>) -> Result<Arc<User>> {
        let node = self.node().await?;
        // While TLS is being enabled, a plaintext caller has no name, as it has over gRPC.
        let scheduler = match self.security {
            Some(_) => acting_for(&node, name.as_deref().unwrap_or_default())?,
            None => node,
        };
        let mut by_name = self.by_name.lock();
        if by_name.len() >= USERS_MAX {
            let oldest = by_name.values().map(|user| *user.used_at.lock()).min();
            by_name.retain(|_, user| Some(*user.used_at.lock()) > oldest);
        }
        let user = by_name.entry(name.clone()).or_insert_with(|| {
            Arc::new(User {
                clients: Clients {
                    raw: RawClient::new(scheduler.clone()),
                    txn: TxnClient::new(scheduler),
                    scope: Scope {
                        user: name.clone(),
                        keyspace_id: None,
                    },
                },
                used_at: Mutex::new(Instant::now()),
                keyspaces: Mutex::default(),
            })
        });
        Ok(user.clone())
    }

    /// Connects at the first call. Callers do not queue, because each attempt may take its whole
    /// timeout.
    async fn node(&self) -> Result<Scheduler> {
        if let Some(scheduler) = self.node.lock().clone() {
            return Ok(scheduler);
        }
        // A repeated put could overwrite a later one, so the caller must decide.
        let options = Options {
            repeat_unknown_writes: false,
            ..Options::default()
        };
        let unavailable =
            |error: strata_client::Error| Code::Unavailable.because(error.to_string());
        let scheduler = connect_inside(self.own_node.clone(), options, self.security.clone())
            .await
            .map_err(unavailable)?;
        // A new cluster begins its record of erasures at the first read, and earlier versions are `gone`.
        Admin::new(scheduler.clone())
            .erasures(u64::MAX)
            .await
            .map_err(unavailable)?;
        Ok(self.node.lock().get_or_insert(scheduler).clone())
    }
}

impl User {
    async fn keyspace(&self, name: String) -> Result<Keyspace> {
        let now = Instant::now();
        if let Some(&(keyspace, expires)) = self.keyspaces.lock().get(&name)
            && now < expires
        {
            return Ok(keyspace);
        }
        let keyspace = Box::pin(self.clients.raw.scheduler().keyspace(&name)).await?;
        let mut keyspaces = self.keyspaces.lock();
        keyspaces.retain(|_, (_, expires)| now < *expires);
        keyspaces.insert(name, (keyspace, now + KEYSPACE_TIME));
        Ok(keyspace)
    }
}
