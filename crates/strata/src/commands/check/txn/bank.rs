//! The bank workload, which has two kinds of transactions. Transfers move money, using every
//! locking mode and commit mode. Audits read all accounts, using every kind of read.

use crate::args::Api;
use crate::commands::check::workload::{exit_on_interrupt, interrupted};
use crate::exit::Failure;
use crate::{connect, spread};
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use strata_checker::txn_history::{Change, Outcome, Read, TxnRecord, Write, balance_of};
use strata_client::txn::{CommitMode, TxnResult};
use strata_client::{Scan, Scheduler, Timestamp, Transaction, TxnClient, TxnError, TxnOptions};
use tokio::task::JoinSet;

/// Number of accounts. It is low so that clients compete for them.
pub const ACCOUNTS: usize = 24;
/// Maximum number of regions with accounts.
const REGIONS_MAX: usize = 8;
/// Maximum pause of a client between two transactions.
const PAUSE_MAX: Duration = Duration::from_millis(8);
/// Pause after an error other than a conflict, to relieve an overloaded cluster.
const FAILED_PAUSE: Duration = Duration::from_millis(50);
/// On average, one of every `AUDIT_ONE_IN` transactions is an audit.
const AUDIT_ONE_IN: u32 = 4;
/// On average, one of every `PADDED_ONE_IN` transfers pads its values to [`PADDED_BYTES`].
const PADDED_ONE_IN: u32 = 4;
/// Size of a padded value. Two padded values do not fit in one request, so a transfer that writes
/// them commits in several batches, even within one region.
const PADDED_BYTES: usize = 9 << 10;
/// On average, one of every `ABANDONED_ONE_IN` transfers is abandoned during its commit. Other
/// transactions must then resolve the abandoned locks.
const ABANDONED_ONE_IN: u32 = 50;
/// Maximum time that a transfer waits for its commit before it is deliberately abandoned.
const ABANDONED_WITHIN: Duration = Duration::from_millis(5);
/// Lock TTL of a transfer that will be abandoned.
const ABANDONED_TTL: Duration = Duration::from_millis(100);

/// The accounts of one check.
pub struct Bank {
    client: TxnClient,
    /// One key prefix in each region. No other check uses these prefixes.
    prefixes: Vec<Bytes>,
    keys: Vec<Bytes>,
    /// The instant from which the times in the history are measured.
    opened: Instant,
    /// The first error that was not a conflict.
    first_error: OnceLock<String>,
    stop: AtomicBool,
}

impl Bank {
    /// Chooses the accounts' keys. No values are written, because a missing key counts as an
    /// account with the opening balance.
    pub async fn open(scheduler: &Scheduler, api: Api) -> Result<Self, Failure> {
        let name = format!("strata-check-{}-", scheduler.alloc_ids(1).await?);
        let client = connect::transactions(scheduler, api);
        let snapshot = client.snapshot(client.timestamp().await?);
        // A check may start during a fault, so a failed scan must not end it.
        let is_empty =
            (snapshot.scan(spread::first_key()).await).is_ok_and(|found| found.is_empty());
        let regions = spread::usable_regions(scheduler, is_empty).await?;
        let prefixes = Vec::from_iter(regions.filter_map(|r| spread::txn_key_in(&r, api, &name)));
        let step = prefixes.len().div_ceil(REGIONS_MAX).max(1);
        let prefixes: Vec<Bytes> = prefixes.into_iter().step_by(step).collect();
        if prefixes.is_empty() {
            return Err(Failure::error(
                "no region can hold transactional keys; see `strata status`",
            ));
        }
        let key = |account: usize| {
            let prefix = &prefixes[account % prefixes.len()];
            Bytes::from([prefix, format!("{account:02}").as_bytes()].concat())
        };
        Ok(Self {
            client,
            keys: (0..ACCOUNTS).map(key).collect(),
            prefixes,
            opened: Instant::now(),
            first_error: OnceLock::new(),
            stop: AtomicBool::new(false),
        })
    }

    pub fn regions(&self) -> usize {
        self.prefixes.len()
    }

    pub fn first_error(&self) -> Option<&str> {
        self.first_error.get().map(String::as_str)
    }

    /// Runs the clients and then a final audit. Returns the history and how long the load ran.
    /// Ctrl-C ends the load early.
    pub async fn run(
        self: &Arc<Self>,
        clients: u64,
        length: Duration,
        seed: u64,
    ) -> (Vec<TxnRecord>, Duration) {
        let began = Instant::now();
        let mut workers = JoinSet::new();
        for number in 1..=clients {
            let random = ChaCha8Rng::seed_from_u64(seed.wrapping_add(number));
            workers.spawn(self.clone().work(random));
        }
        let _ = tokio::time::timeout(length, interrupted()).await;
        self.stop.store(true, Ordering::Relaxed);
        let length = began.elapsed().min(length);
        exit_on_interrupt();
        let mut records: Vec<TxnRecord> = workers.join_all().await.into_iter().flatten().collect();
        match self.audit(&mut ChaCha8Rng::seed_from_u64(seed)).await {
            Ok(record) => records.push(record),
            Err(error) => self.on_error(&error).await,
        }
        (records, length)
    }

    /// Deletes the accounts, retrying until it succeeds. A range deletion would block an undo.
    pub async fn close(&self) {
        self.client.flush().await;
        let mut deletions = Vec::from_iter(self.keys.iter().map(|key| (key.clone(), None)));
        deletions.sort();
        while self.client.load_changes(deletions.clone()).await.is_err() {
            tokio::time::sleep(FAILED_PAUSE).await;
        }
    }

    async fn work(self: Arc<Self>, mut random: ChaCha8Rng) -> Vec<TxnRecord> {
        let mut records = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            let record = match random.random_ratio(1, AUDIT_ONE_IN) {
                true => self.audit(&mut random).await,
                false => self.transfer(&mut random).await,
            };
            match record {
                Ok(record) => records.push(record),
                Err(error) => self.on_error(&error).await,
            }
            tokio::time::sleep(random.random_range(Duration::ZERO..PAUSE_MAX)).await;
        }
        records
    }

    async fn on_error(&self, error: &TxnError) {
        if !error.is_conflict() {
            self.first_error.get_or_init(|| error.to_string());
            tokio::time::sleep(FAILED_PAUSE).await;
        }
    }

    async fn begin(&self, options: TxnOptions) -> TxnResult<(Transaction, TxnRecord)> {
        let called = self.opened.elapsed();
        let txn = self.client.begin_with(options).await?;
        let record = TxnRecord {
            start_ts: txn.start_timestamp().version(),
            begin: Some((called, self.opened.elapsed())),
            ..TxnRecord::default()
        };
        Ok((txn, record))
    }

    async fn audit(&self, random: &mut ChaCha8Rng) -> TxnResult<TxnRecord> {
        let (txn, mut record) = self.begin(TxnOptions::optimistic()).await?;
        let mut pairs = Vec::new();
        if random.random() {
            pairs = txn.batch_get(&self.keys).await?;
        } else {
            for prefix in &self.prefixes {
                let reverse = random.random();
                pairs.extend(
                    txn.scan(Scan {
                        reverse,
                        ..range(prefix)
                    })
                    .await?,
                );
            }
        }
        for key in &self.keys {
            let pair = pairs.iter().find(|pair| pair.0 == key);
            record.reads.push(Read {
                key: key.clone(),
                lock_ts: None,
                value: pair.map(|pair| unpadded(&pair.1)),
            });
        }
        Ok(record)
    }

    async fn transfer(&self, random: &mut ChaCha8Rng) -> TxnResult<TxnRecord> {
        let modes = [
            CommitMode::TwoPhase,
            CommitMode::Async,
            CommitMode::OnePhase,
        ];
        let mut options = TxnOptions::default();
        options.commit_mode = modes[random.random_range(0..modes.len())];
        options.pessimistic = random.random();
        let mut commit_timeout = Duration::MAX;
        if random.random_ratio(1, ABANDONED_ONE_IN) {
            options.lock_ttl = ABANDONED_TTL;
            commit_timeout = random.random_range(Duration::ZERO..ABANDONED_WITHIN);
        }
        let (mut txn, mut record) = self.begin(options).await?;
        if let Err(error) = self.move_money(&mut txn, &mut record, random).await {
            txn.rollback().await;
            self.on_error(&error).await;
            return Ok(record);
        }
        let called = self.opened.elapsed();
        match tokio::time::timeout(commit_timeout, txn.commit()).await {
            Ok(Ok(timestamp)) => {
                record.outcome = Outcome::Committed(timestamp.version());
                record.commit = Some((called, self.opened.elapsed()));
            }
            Ok(Err(error)) => {
                if matches!(error, TxnError::Unknown(_)) {
                    record.outcome = Outcome::Unknown;
                }
                self.on_error(&error).await;
            }
            Err(_) => record.outcome = Outcome::Unknown,
        }
        Ok(record)
    }

    /// Moves money between two accounts. They are locked in random order, so pessimistic transfers
    /// can deadlock.
    async fn move_money(
        &self,
        txn: &mut Transaction,
        record: &mut TxnRecord,
        random: &mut ChaCha8Rng,
    ) -> TxnResult<()> {
        let from = random.random_range(0..ACCOUNTS);
        let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = random.random_range(1..=10);
        let length = PADDED_BYTES * usize::from(random.random_ratio(1, PADDED_ONE_IN));
        for (account, change) in [(from, -amount), (to, amount)] {
            let key = &self.keys[account];
            let value = txn.get_for_update(key).await?.as_deref().map(unpadded);
            let lock_ts = txn.lock_timestamp(key).map(Timestamp::version);
            // Treat a malformed balance as 0 here. The checker later reports it as a wrong read.
            let balance = balance_of(value.as_ref()).unwrap_or(0).wrapping_add(change);
            // The start timestamp makes the value unique.
            let written = format!("{} {balance}", record.start_ts);
            let padded = format!("{written:>length$}");
            record.reads.push(Read {
                key: key.clone(),
                lock_ts,
                value,
            });
            let write = Write {
                change: Change::Put(written.into()),
                since_ts: Some(lock_ts.unwrap_or(record.start_ts)),
                is_insert: false,
            };
            record.writes.insert(key.clone(), write);
            txn.put(key, padded).await?;
        }
        Ok(())
    }
}

/// Copies a value and strips its padding, because padded values would make the history very large.
fn unpadded(value: &[u8]) -> Bytes {
    Bytes::copy_from_slice(value.trim_ascii_start())
}

/// Returns a scan over the accounts under a prefix. The scan ends at `:`, which sorts just after
/// the digits of the account numbers.
fn range(prefix: &Bytes) -> Scan {
    Scan {
        start: prefix.clone(),
        end: [prefix, &b":"[..]].concat().into(),
        ..Scan::default()
    }
}
