//! The cluster under load: StrataKV or etcd.

use super::etcd::EtcdClient;
use super::kind::Kind;
use super::txn::Transactions;
use crate::args::{Global, LoadArgs, Target};
use crate::connect;
use crate::exit::Failure;
use bytes::Bytes;
use strata_client::{Options, RawClient, Scan, Scheduler};
use tokio::task::JoinSet;

/// Number of keys per batch when loading data.
const BATCH: usize = 4096;
/// Number of concurrent puts when loading a server that has no batch call.
const CONCURRENT_PUTS: usize = 128;

/// The result of a call to any kind of server. A benchmark only counts and prints the errors.
pub type CallResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A cluster under load; clones share connections.
#[derive(Clone)]
pub enum Server {
    /// A StrataKV cluster, accessed through the raw API.
    Strata(RawClient),
    /// A StrataKV cluster, accessed through the transactional API.
    Txn(Transactions),
    /// An etcd cluster.
    Etcd(EtcdClient),
}

impl Server {
    /// Connects to the endpoints given on the command line.
    ///
    /// # Errors
    /// Same as [`connect::connect_with`].
    pub async fn connect(global: &Global, kind: Kind, args: &LoadArgs) -> Result<Self, Failure> {
        let options = Options {
            connections_per_store: args.connections as usize,
            ..connect::options(global)
        };
        Ok(match args.target {
            Target::Strata => {
                let client = connect::connect_with(global, options).await?;
                match kind.api() {
                    Some(api) => Server::Txn(Transactions::new(client.scheduler(), api).await?),
                    None => Server::Strata(client),
                }
            }
            Target::Etcd => Server::Etcd(EtcdClient::new(&global.endpoints, options)?),
        })
    }

    /// Returns StrataKV's scheduler, or `None` for etcd.
    pub fn scheduler(&self) -> Option<&Scheduler> {
        match self {
            Server::Strata(client) => Some(client.scheduler()),
            Server::Txn(txn) => Some(&txn.scheduler),
            Server::Etcd(_) => None,
        }
    }

    /// Makes all writes so far visible to later gets.
    ///
    /// # Errors
    /// If no timestamp can be obtained.
    pub async fn settle(&mut self) -> Result<(), Failure> {
        if let Server::Txn(txn) = self {
            txn.settle().await?;
        }
        Ok(())
    }

    /// Writes one key.
    ///
    /// # Errors
    /// The client's error message.
    pub async fn put(&self, key: &Bytes, value: Bytes) -> CallResult<()> {
        match self {
            Server::Strata(client) => client.put(key, value).await?,
            Server::Txn(txn) => Box::pin(txn.put(vec![(key.clone(), value)])).await?,
            Server::Etcd(client) => client.put(key, value).await?,
        }
        Ok(())
    }

    /// Reads one key. The read is linearizable, except that a transactional key is read as of the
    /// last [`Self::settle`].
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn get(&self, key: &Bytes) -> CallResult<Option<Bytes>> {
        Ok(match self {
            Server::Strata(client) => client.get(key).await?,
            Server::Txn(txn) => Box::pin(txn.get(key)).await?,
            Server::Etcd(client) => client.get(key).await?,
        })
    }

    /// Writes several keys with one request per region.
    ///
    /// # Errors
    /// Same as [`Self::put`]. Also fails unless the load uses StrataKV's raw keys.
    pub async fn batch_put(&self, pairs: Vec<(Bytes, Bytes)>) -> CallResult<()> {
        Ok(self.raw()?.batch_put(pairs, 0).await?)
    }

    /// Reads several keys with one request per region. Returns those that exist, in the order of
    /// `keys`.
    ///
    /// # Errors
    /// Same as [`Self::batch_put`].
    pub async fn batch_get(&self, keys: Vec<Bytes>) -> CallResult<Vec<(Bytes, Bytes)>> {
        Ok(self.raw()?.batch_get(keys).await?)
    }

    /// Reads up to `limit` pairs, starting at `start`.
    ///
    /// # Errors
    /// Same as [`Self::batch_put`].
    pub async fn scan(&self, start: Bytes, limit: usize) -> CallResult<Vec<(Bytes, Bytes)>> {
        let scan = Scan {
            start,
            limit: Some(limit),
            ..Scan::default()
        };
        Ok(self.raw()?.scan(scan).await?)
    }

    fn raw(&self) -> CallResult<&RawClient> {
        match self {
            Server::Strata(client) => Ok(client),
            _ => Err("batches and scans are supported only for raw keys".into()),
        }
    }

    /// Returns the transactional client.
    ///
    /// # Errors
    /// If the load does not use transactional keys.
    pub fn transactions(&self) -> CallResult<&Transactions> {
        match self {
            Server::Txn(txn) => Ok(txn),
            _ => Err("the load has no transactional client".into()),
        }
    }

    /// Writes many keys, in batches if the server supports them.
    ///
    /// # Errors
    /// The first error, as for [`Self::put`].
    pub async fn load(&self, pairs: impl Iterator<Item = (Bytes, Bytes)> + Send) -> CallResult<()> {
        let mut pairs = pairs.peekable();
        match self {
            Server::Strata(client) => {
                while pairs.peek().is_some() {
                    let batch = pairs.by_ref().take(BATCH).collect();
                    client.batch_put(batch, 0).await?;
                }
            }
            Server::Txn(txn) => {
                while pairs.peek().is_some() {
                    txn.put(pairs.by_ref().take(BATCH).collect()).await?;
                }
            }
            Server::Etcd(client) => {
                let mut running = JoinSet::new();
                loop {
                    while running.len() < CONCURRENT_PUTS {
                        let Some((key, value)) = pairs.next() else {
                            break;
                        };
                        let client = client.clone();
                        running.spawn(async move { client.put(&key, value).await });
                    }
                    match running.join_next().await {
                        None => break,
                        Some(Ok(put)) => put?,
                        Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                    }
                }
            }
        }
        Ok(())
    }
}
