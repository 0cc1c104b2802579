//! Transactions of the unmodified `tikv-client` crate, in every mode and in both API versions.

mod bank;
mod frozen;
mod misuse;

use strata_tests::steps::clients::{frozen_node, txn_cluster, txn_steps};
use strata_tests::{Cluster, DEADLINE, eventually};
use tikv_client::transaction::Mutation;
use tikv_client::{
    Backoff, CheckLevel, Config, Error, Key, KvPair, RetryOptions, Snapshot, Timestamp,
    TimestampExt, Transaction, TransactionClient, TransactionOptions,
};

const KEYS_PER_REGION: usize = 1000;
const REGIONS: usize = 4;
/// A backoff that retries for about two minutes in total, so that only a hang exhausts it. The
/// client's default backoff gives up after 1.5 s.
const BACKOFF: Backoff = Backoff::no_jitter_backoff(2, 100, 1200);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Protocol {
    TwoPhase,
    AsyncCommit,
    OnePhase,
}

#[derive(Debug, Clone, Copy)]
struct Mode {
    pessimistic: bool,
    protocol: Protocol,
}

const OPTIMISTIC: Mode = Mode {
    pessimistic: false,
    protocol: Protocol::TwoPhase,
};
const PESSIMISTIC: Mode = Mode {
    pessimistic: true,
    ..OPTIMISTIC
};

impl Mode {
    fn all() -> impl Iterator<Item = Self> {
        let protocols = [
            Protocol::TwoPhase,
            Protocol::AsyncCommit,
            Protocol::OnePhase,
        ];
        protocols.into_iter().flat_map(|protocol| {
            [false, true].map(|pessimistic| Self {
                pessimistic,
                protocol,
            })
        })
    }

    fn options(self) -> TransactionOptions {
        let options = match self.pessimistic {
            true => TransactionOptions::new_pessimistic(),
            false => TransactionOptions::new_optimistic(),
        };
        let options = options
            .drop_check(CheckLevel::None)
            .retry_options(RetryOptions {
                region_backoff: BACKOFF,
                lock_backoff: BACKOFF,
            });
        match self.protocol {
            Protocol::TwoPhase => options,
            Protocol::AsyncCommit => options.use_async_commit(),
            Protocol::OnePhase => options.try_one_pc(),
        }
    }
}

#[derive(Clone)]
struct Client(TransactionClient);

impl Client {
    /// Connects one API v1 client and one API v2 client.
    async fn both(cluster: &Cluster) -> [Self; 2] {
        let connect = async |config| {
            let client = TransactionClient::new_with_config(cluster.endpoints(), config);
            Self(client.await.unwrap())
        };
        let config = Config::default().with_timeout(DEADLINE);
        [
            connect(config.clone()).await,
            connect(config.with_default_keyspace()).await,
        ]
    }

    async fn begin(&self, mode: Mode) -> Transaction {
        self.0.begin_with_options(mode.options()).await.unwrap()
    }

    async fn now(&self) -> Timestamp {
        self.0.current_timestamp().await.unwrap()
    }

    fn at(&self, timestamp: &Timestamp) -> Snapshot {
        self.0.snapshot(timestamp.clone(), OPTIMISTIC.options())
    }

    /// Writes `value` to all `keys` in one transaction, or deletes the keys if `value` is `None`.
    /// Returns the commit timestamp.
    async fn write(&self, mode: Mode, keys: &[Key], value: Option<&[u8]>) -> Timestamp {
        let mut txn = self.begin(mode).await;
        txn.batch_mutate(mutations(keys, value)).await.unwrap();
        txn.commit().await.unwrap().expect("a commit timestamp")
    }

    async fn assert_at(&self, timestamp: &Timestamp, keys: &[Key], value: Option<&[u8]>) {
        let single = self.at(timestamp).get(keys[0].clone()).await.unwrap();
        assert_eq!(single.as_deref(), value);
        let mut snapshot = self.at(timestamp);
        let mut found: Vec<_> = snapshot.batch_get(keys.to_vec()).await.unwrap().collect();
        found.sort_by(|a, b| a.key().cmp(b.key()));
        assert_eq!(found, value.map_or(Vec::new(), |value| pairs(keys, value)));
    }

    async fn assert_now(&self, keys: &[Key], value: Option<&[u8]>) {
        self.assert_at(&self.now().await, keys, value).await;
    }

    async fn locks(&self) -> usize {
        let now = self.now().await;
        self.0.scan_locks(&now, .., 1024).await.unwrap().len()
    }
}

fn key(number: usize) -> Key {
    format!("key-{number:04}").into()
}

/// Returns one key in each region.
fn spread(offset: usize) -> Vec<Key> {
    (0..REGIONS)
        .map(|region| key(region * KEYS_PER_REGION + offset))
        .collect()
}

fn pairs(keys: &[Key], value: &[u8]) -> Vec<KvPair> {
    keys.iter()
        .map(|key| KvPair::new(key.clone(), value))
        .collect()
}

fn mutations(keys: &[Key], value: Option<&[u8]>) -> Vec<Mutation> {
    let mutation = |key| match value {
        Some(value) => Mutation::Put(key, value.to_vec()),
        None => Mutation::Delete(key),
    };
    keys.iter().cloned().map(mutation).collect()
}

/// Asserts that `result` is an error whose debug output contains `text`. Matching on text is
/// simpler than matching on the error, because the client nests key errors in several ways.
#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, Error>, text: &str) {
    let error = format!("{:?}", result.unwrap_err());
    assert!(error.contains(text), "no {text:?} in {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn basic_transaction_operations_work_in_every_mode() {
    let cluster = txn_cluster::for_calls().await;
    for client in Client::both(&cluster).await {
        for mode in Mode::all() {
            println!("{mode:?}");
            reads_and_writes(&client, mode, &spread(1)).await;
            reads_and_writes(&client, mode, &[key(2), key(3)]).await;
            inserts(&client, mode).await;
            conflicts(&client, mode).await;
        }
    }
}

async fn reads_and_writes(client: &Client, mode: Mode, keys: &[Key]) {
    // Test value sizes below, at and above 255 bytes. Values of up to 255 bytes are stored inline
    // in the lock and the commit record.
    for size in [0, 255, 256, 20_000] {
        let value = vec![b'v'; size];
        let committed = client.write(mode, keys, Some(&value)).await;
        let before = Timestamp::from_version(committed.version() - 1);
        client.assert_at(&committed, keys, Some(&value)).await;
        client.assert_at(&before, keys, None).await;
        client.write(mode, keys, None).await;
        client.assert_now(keys, None).await;
    }
    let mut txn = client.begin(mode).await;
    txn.batch_mutate(mutations(keys, Some(b"discarded")))
        .await
        .unwrap();
    txn.rollback().await.unwrap();
    client.assert_now(keys, None).await;
}

async fn inserts(client: &Client, mode: Mode) {
    let insert = async |value: &str| {
        let mut txn = client.begin(mode).await;
        txn.insert(key(4), value).await?;
        txn.commit().await
    };
    insert("first").await.unwrap();
    client.assert_now(&[key(4)], Some(b"first")).await;
    assert_fails(insert("second").await, "already_exist: Some");
    client.write(mode, &[key(4)], None).await;
    client.assert_now(&[key(4)], None).await;
}

async fn conflicts(client: &Client, mode: Mode) {
    let keys = spread(5);
    let mut older = client.begin(mode).await;
    client.write(mode, &keys[1..], Some(b"newer")).await;
    client.assert_now(&keys[1..], Some(b"newer")).await;
    assert_eq!(older.get(keys[1].clone()).await.unwrap(), None);
    if mode.pessimistic {
        // A pessimistic transaction locks the key and reads the latest value instead of failing.
        let latest = older.get_for_update(keys[2].clone()).await.unwrap();
        assert_eq!(latest.unwrap(), b"newer");
    } else {
        older
            .batch_mutate(mutations(&keys, Some(b"older")))
            .await
            .unwrap();
        assert_fails(older.commit().await, "conflict: Some");
    }
    older.rollback().await.unwrap();
    client.assert_now(&keys[..1], None).await;
    client.write(mode, &keys, None).await;
    client.assert_now(&keys, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_can_commit_large_transactions_and_scan_and_destroy_ranges() {
    let cluster = txn_cluster::for_calls().await;
    let keys: Vec<_> = (0..REGIONS * KEYS_PER_REGION).map(key).collect();
    let clients = Client::both(&cluster).await;
    for client in &clients {
        for (mode, value) in [(PESSIMISTIC, b"1"), (OPTIMISTIC, b"2")] {
            client.write(mode, &keys, Some(value)).await;
            client.assert_now(&keys, Some(value)).await;
        }
    }
    // Both clients use the same keys, in different API versions. When the first client destroys a
    // range, the second client's keys in that range must stay intact.
    for client in &clients {
        let mut snapshot = client.at(&client.now().await);
        let range = || key(500)..key(3500);
        let mut expected = pairs(&keys[500..3500], b"2");
        let found: Vec<_> = snapshot.scan(range(), u32::MAX).await.unwrap().collect();
        assert_eq!(found, expected);
        expected.reverse();
        let mut snapshot = client.at(&client.now().await);
        let found: Vec<_> = snapshot.scan_reverse(range(), 600).await.unwrap().collect();
        assert_eq!(found, expected[..600]);

        client.0.unsafe_destroy_range(range()).await.unwrap();
        let mut snapshot = client.at(&client.now().await);
        let found: Vec<_> = snapshot.scan_keys(.., u32::MAX).await.unwrap().collect();
        assert_eq!(found, [&keys[..500], &keys[3500..]].concat());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pessimistic_transactions_wait_for_locks_and_deadlocks_are_detected() {
    const WAITERS: usize = 4;
    let cluster = txn_cluster::for_calls().await;
    for client in Client::both(&cluster).await {
        let mut waiters = tokio::task::JoinSet::new();
        for _ in 0..WAITERS {
            let client = client.clone();
            waiters.spawn(async move {
                let mut txn = client.begin(PESSIMISTIC).await;
                // Retry on a write conflict, which occurs if another transaction commits the key
                // during the lock wait. The client does not retry on its own.
                let value = loop {
                    match txn.get_for_update(key(1)).await {
                        Ok(value) => break value.unwrap_or_default(),
                        failed => assert_fails(failed, "conflict: Some"),
                    }
                };
                txn.put(key(1), [&value[..], b"+"].concat()).await.unwrap();
                txn.commit().await.unwrap();
            });
        }
        waiters.join_all().await;
        client.assert_now(&[key(1)], Some(&[b'+'; WAITERS])).await;

        let keys = spread(2);
        let hold = async |key: &Key| {
            let mut txn = client.begin(PESSIMISTIC).await;
            txn.lock_keys([key.clone()]).await.unwrap();
            txn
        };
        let cross = async |mut txn: Transaction, key: &Key| {
            let result = txn.lock_keys([key.clone()]).await;
            txn.rollback().await.unwrap();
            result
        };
        let (first, second) = (hold(&keys[0]).await, hold(&keys[1]).await);
        // One transaction is aborted as the deadlock victim. The other must then get its lock,
        // because the victim's rollback does not count as a write conflict.
        match tokio::join!(cross(first, &keys[1]), cross(second, &keys[0])) {
            (Ok(()), victim) | (victim, Ok(())) => assert_fails(victim, "deadlock: Some"),
            both => panic!("no survivor: {both:?}"),
        }
    }
}

/// Leaves abandoned locks on all keys but the last, by committing a transaction that has a write
/// conflict on the last key. The commit fails, and the client does not roll back its locks.
async fn abandon(client: &Client, keys: &[Key]) {
    let mut txn = client.begin(OPTIMISTIC).await;
    client
        .write(OPTIMISTIC, &keys[keys.len() - 1..], Some(b"old"))
        .await;
    txn.batch_mutate(mutations(keys, Some(b"abandoned")))
        .await
        .unwrap();
    assert_fails(txn.commit().await, "conflict: Some");
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_removes_abandoned_locks_and_makes_old_snapshots_unreadable() {
    let cluster = txn_cluster::for_calls().await;
    let keys = spread(1);
    for client in Client::both(&cluster).await {
        let collected = client.write(OPTIMISTIC, &keys, Some(b"collected")).await;
        client.write(OPTIMISTIC, &keys, Some(b"old")).await;
        client.assert_now(&keys, Some(b"old")).await;
        abandon(&client, &keys).await;
        assert_eq!(client.locks().await, REGIONS - 1);
        client.assert_now(&keys[1..], Some(b"old")).await;
        client.write(OPTIMISTIC, &keys, Some(b"old")).await;
        client.assert_now(&keys, Some(b"old")).await;

        abandon(&client, &keys).await;
        let gc = || async { client.0.gc(client.now().await).await };
        assert!(eventually("GC, once the locks have expired", gc).await);
        assert_eq!(client.locks().await, 0);
        let refused = eventually("an old read to fail", || async {
            match client.at(&collected).get(keys[0].clone()).await {
                Ok(value) => {
                    assert_eq!(value.unwrap(), b"collected");
                    Err("it succeeds")
                }
                failed => Ok(failed),
            }
        });
        assert_fails(refused.await, "safe point");
        client.assert_now(&keys, Some(b"old")).await;
    }
}
