//! Connects to the keys that a `kv` or `txn` command addresses.

use crate::args::{Api, Format, Global, Moment};
use crate::commands::why::locks::describe_holder;
use crate::exit::{Failure, Outcome};
use crate::{connect, output, text};
use bytes::Bytes;
use std::cell::OnceCell;
use std::time::Duration;
use strata_access::{DEFAULT_KEYSPACE, KEYSPACE_ID_MAX};
use strata_client::internal::past::{begin_read, created};
use strata_client::txn::{Snapshot, TxnResult};
use strata_client::{Keyspace, RawClient, Scan, Transaction, TxnClient, TxnError};
use strata_proto::stratapb::UsageScope;

/// The lookup for a hint may take `--timeout` divided by this number.
const HINT_SHARE: f64 = 20.0;

/// A set of keys, and the notation for them.
#[derive(Clone, Copy)]
pub struct Space<'a> {
    /// Whether the keys are transactional rather than raw.
    pub is_txn: bool,
    /// The API version of transactions if no keyspace is named.
    pub api: Api,
    pub keyspace: Option<&'a str>,
    pub hex: bool,
    /// The time at which transactional keys are read, if it is not the present.
    pub at: Option<Moment>,
}

impl<'a> Space<'a> {
    /// Returns the name of the API v2 keyspace, or `None` for API v1.
    pub fn keyspace_name(self) -> Option<&'a str> {
        self.keyspace
            .or((self.api == Api::V2).then_some(DEFAULT_KEYSPACE))
    }

    /// Connects to the cluster. Fails if the keyspace does not exist or is not enabled.
    pub async fn connect(self, global: &'a Global) -> Result<Connection<'a>, Failure> {
        let mut raw = connect::connect(global).await?;
        let mut keyspace = None;
        if let Some(name) = self.keyspace {
            let found = raw.scheduler().keyspace(name).await?;
            raw = raw.with_keyspace(found);
            keyspace = Some(found);
        }
        Ok(Connection {
            global,
            space: self,
            keyspace,
            raw,
            txn: OnceCell::new(),
        })
    }
}

/// The clients for a [`Space`].
pub struct Connection<'a> {
    global: &'a Global,
    pub space: Space<'a>,
    keyspace: Option<Keyspace>,
    pub raw: RawClient,
    txn: OnceCell<TxnClient>,
}

impl Connection<'_> {
    /// Returns a client that waits at most `--timeout` for a lock.
    pub fn txn(&self) -> &TxnClient {
        self.txn.get_or_init(|| {
            let client = connect::transactions(self.raw.scheduler(), self.space.api)
                .with_lock_timeout(Duration::from_secs_f64(self.global.timeout));
            match self.keyspace {
                Some(keyspace) => client.with_keyspace(keyspace),
                None => client,
            }
        })
    }

    pub async fn snapshot(&self) -> Result<Snapshot, Failure> {
        Ok(self.txn().snapshot(self.txn().timestamp().await?))
    }

    /// Reads transactional keys within `range` from one snapshot, at the time of `--at` if any.
    pub async fn read<T>(
        &self,
        range: &Scan,
        read: impl AsyncFnOnce(Snapshot) -> TxnResult<T>,
    ) -> Result<T, Failure> {
        let Some(moment) = self.space.at else {
            return self.explain(read(self.snapshot().await?).await).await;
        };
        let since = match self.space.keyspace_name() {
            Some(name) => created(&self.raw.scheduler().load_keyspace(name).await?),
            None => 0,
        };
        let time = connect::time_of(self.global, moment).await?;
        let past = begin_read(self.txn(), range, None, time, since).await?;
        let result = read(self.txn().snapshot(past.timestamp())).await;
        // A store refuses the read if garbage collection has overtaken it.
        if matches!(result, Ok(_) | Err(TxnError::Refused(_))) {
            past.confirm().await?;
        }
        self.explain(result).await
    }

    /// Runs a transaction, and waits until its locks are released. Locks left behind at exit would
    /// block other clients until they expire.
    pub async fn commit<T>(
        &self,
        body: impl AsyncFnMut(&mut Transaction) -> TxnResult<T>,
    ) -> TxnResult<T> {
        let result = self.txn().run(body).await;
        self.txn().flush().await;
        result
    }

    /// Adds a hint to the outcome of a read that has not found `key`.
    pub async fn hint_if_absent(&self, key: &[u8], outcome: Outcome) -> Outcome {
        let Err(Failure::No(line)) = outcome else {
            return outcome;
        };
        output::note(&line);
        self.hint_for_key(key).await;
        Err(Failure::Silent(1))
    }

    /// Prints a hint if a similar key space has this key.
    pub async fn hint_for_key(&self, key: &[u8]) {
        self.hint(Scan::range(key, [key, b"\0"].concat())).await;
    }

    /// Prints a hint if a similar key space has a key in `range`. Errors are ignored, because the
    /// command's own work is done.
    pub async fn hint(&self, range: Scan) {
        if self.global.format == Format::Json {
            return;
        }
        let limit = Duration::from_secs_f64(self.global.timeout / HINT_SHARE);
        if let Ok(Some(line)) = tokio::time::timeout(limit, self.find_hint(range)).await {
            output::note(&line);
        }
    }

    /// Returns a hint if keys that were not found exist as the other kind, raw or transactional.
    ///
    /// Users also confuse API v1 with the keyspace `DEFAULT`, so that is searched too. But the two
    /// need separate grants, and a node would log the search as a refusal. It is therefore skipped
    /// for a user whose grants are limited.
    async fn find_hint(&self, range: Scan) -> Option<String> {
        let (own, is_txn) = (self.space.keyspace_name(), self.space.is_txn);
        let mut others = vec![(own, !is_txn)];
        if matches!(own, None | Some(DEFAULT_KEYSPACE)) && !self.is_restricted().await {
            let other = own.xor(Some(DEFAULT_KEYSPACE));
            others.extend([(other, is_txn), (other, !is_txn)]);
        }
        for (name, is_txn) in others {
            let Some(key) = self.first_key(name, is_txn, range.clone()).await else {
                continue;
            };
            let key = text::show(&key, self.space.hex);
            let (kind, command) = if is_txn {
                ("transactional", "txn")
            } else {
                ("raw", "kv")
            };
            let usage = match (name, own) {
                (Some(name), _) => format!("`strata {command} --keyspace {name}`"),
                (None, Some(_)) => format!("`strata {command}` without a keyspace"),
                (None, None) => format!("`strata {command}`"),
            };
            return Some(format!("hint: {key} exists as a {kind} key: use {usage}"));
        }
        None
    }

    /// Returns whether grants limit the keys that this user may read.
    ///
    /// No call reports that directly, but a request for usage fails with a denial only for such a
    /// user. The request names a keyspace that cannot exist, so the cluster measures nothing, and
    /// logs no refusal.
    async fn is_restricted(&self) -> bool {
        let scope = UsageScope {
            keyspace_id: Some(KEYSPACE_ID_MAX + 1),
            ..UsageScope::default()
        };
        self.global.cert_path.is_some()
            && (self.raw.admin().usage(Some(scope)).await)
                .is_err_and(|error| error.refusal() == Some(strata_client::Refusal::Denied))
    }

    async fn first_key(&self, keyspace: Option<&str>, is_txn: bool, range: Scan) -> Option<Bytes> {
        let scan = Scan {
            limit: Some(1),
            keys_only: true,
            ..range
        };
        let scheduler = self.raw.scheduler();
        let mut raw = RawClient::new(scheduler.clone());
        let mut txn = connect::transactions(scheduler, Api::V1).with_lock_timeout(Duration::ZERO);
        if let Some(name) = keyspace {
            let keyspace = scheduler.keyspace(name).await.ok()?;
            (raw, txn) = (raw.with_keyspace(keyspace), txn.with_keyspace(keyspace));
        }
        let mut pairs = match is_txn {
            true => txn
                .snapshot(txn.timestamp().await.ok()?)
                .scan(scan)
                .await
                .ok()?,
            false => raw.scan(scan).await.ok()?,
        };
        Some(pairs.pop()?.0)
    }

    /// Adds details about the lock holder to a `Locked` error.
    pub async fn explain<T>(&self, result: TxnResult<T>) -> Result<T, Failure> {
        let Err(TxnError::Locked { key, holder }) = result else {
            return Ok(result?);
        };
        let details = describe_holder(self.txn(), &key, holder, self.space.hex).await;
        Err(Failure::error(format!(
            "key \"{}\" is locked by transaction {holder}{}: try again later, or raise --timeout",
            text::show(&key, self.space.hex),
            details.map_or(String::new(), |details| format!(" ({details})"))
        )))
    }
}
