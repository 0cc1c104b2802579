//! Runs concurrent transfers between accounts, and checks that every snapshot has the same total
//! balance.

use super::{Client, Mode, OPTIMISTIC, Protocol, txn_cluster};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use strata_tests::{Cluster, eventually, eventually_sync};
use tikv_client::{Error, Key};

const ACCOUNTS: usize = 40;
const OPENING_BALANCE: i64 = 100;
/// Number of successful operations after which a worker counts as having made progress.
const STEPS_PER_REPORT: usize = 5;
const PAUSE: Duration = Duration::from_millis(20);

fn account(number: usize) -> Key {
    format!("account-{number:02}").into()
}

fn balance(value: &[u8]) -> i64 {
    i64::from_be_bytes(value.try_into().unwrap())
}

async fn transfer(client: &Client, mode: Mode, random: &mut ChaCha8Rng) -> Result<(), Box<Error>> {
    let from = random.random_range(0..ACCOUNTS);
    // Choose a nearby account, so that the two accounts are often in the same region. 1PC is
    // possible only within one region.
    let to = (from + random.random_range(1..5)) % ACCOUNTS;
    let amount = random.random_range(1..OPENING_BALANCE);
    let mut txn = client.0.begin_with_options(mode.options()).await?;
    let work = async {
        for (number, change) in [(from, -amount), (to, amount)] {
            let value = txn.get_for_update(account(number)).await?;
            let changed = balance(&value.expect("an account")) + change;
            txn.put(account(number), changed.to_be_bytes()).await?;
        }
        Ok(())
    };
    let error = match work.await {
        Err(error) => error,
        Ok(()) => match txn.commit().await {
            Ok(_) => return Ok(()),
            Err(error) if mode.pessimistic || proves_failure(&error) => error,
            // The commit's outcome is unknown, so do not roll back. The next transaction that
            // encounters the locks resolves them.
            Err(error) => return Err(error.into()),
        },
    };
    // Ignore errors. The rollback fails if a node is down, and the locks then expire.
    let _ = txn.rollback().await;
    Err(error.into())
}

/// Returns whether a commit failed because of another transaction's write or lock. Such a commit
/// cannot have taken effect.
fn proves_failure(error: &Error) -> bool {
    let text = format!("{error:?}");
    let causes = ["conflict: Some", "ResolveLockError", "TxnNotFound"];
    causes.iter().any(|cause| text.contains(cause))
}

async fn audit(client: &Client) -> Result<(), Box<Error>> {
    let mut snapshot = client.at(&client.0.current_timestamp().await?);
    let found = snapshot
        .scan(account(0)..account(ACCOUNTS), u32::MAX)
        .await?;
    let balances: Vec<_> = found.map(|pair| balance(pair.value())).collect();
    let expected = (ACCOUNTS, ACCOUNTS as i64 * OPENING_BALANCE);
    assert_eq!(
        (balances.len(), balances.iter().sum()),
        expected,
        "{balances:?}"
    );
    Ok(())
}

/// State that a worker shares with the test.
#[derive(Default)]
struct Worker {
    successes: AtomicUsize,
    /// The worker pauses at this number of successes.
    goal: AtomicUsize,
    stop: AtomicBool,
}

impl Worker {
    async fn run(self: Arc<Self>, client: Client, teller: Option<Mode>, seed: u64) {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        while !self.stop.load(Relaxed) {
            if self.successes.load(Relaxed) < self.goal.load(Relaxed) {
                let result = match teller {
                    Some(mode) => transfer(&client, mode, &mut random).await,
                    None => audit(&client).await,
                };
                let Err(error) = result else {
                    self.successes.fetch_add(1, Relaxed);
                    continue;
                };
                println!("{teller:?}: {:.300}", error.to_string());
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// A running bank workload. For each API version, one worker (the auditor) checks the total
/// balance. The other workers (the tellers) make transfers, with one teller for each transaction
/// mode.
struct Bank {
    clients: [Client; 2],
    workers: Vec<(tokio::task::JoinHandle<()>, Arc<Worker>)>,
}

impl Bank {
    async fn open(cluster: &Cluster, modes: &[Mode]) -> Self {
        let clients = Client::both(cluster).await;
        let accounts: Vec<_> = (0..ACCOUNTS).map(account).collect();
        let mut workers = Vec::new();
        for client in &clients {
            let opening = OPENING_BALANCE.to_be_bytes();
            client.write(OPTIMISTIC, &accounts, Some(&opening)).await;
            for teller in modes.iter().copied().map(Some).chain([None]) {
                let worker = Arc::new(Worker::default());
                let work = worker
                    .clone()
                    .run(client.clone(), teller, workers.len() as u64);
                workers.push((tokio::spawn(work), worker));
            }
        }
        let bank = Self { clients, workers };
        bank.progress().await;
        bank
    }

    /// Waits until every worker has made progress. A worker pauses once it has reached its goal, so
    /// that it does not starve the others on a slow machine.
    async fn progress(&self) {
        for (_, worker) in &self.workers {
            let goal = worker.successes.load(Relaxed) + STEPS_PER_REPORT;
            worker.goal.store(goal, Relaxed);
        }
        for (task, worker) in &self.workers {
            eventually_sync("progress of the bank", || {
                assert!(!task.is_finished(), "a worker has failed");
                let count = worker.successes.load(Relaxed);
                (count >= worker.goal.load(Relaxed))
                    .then_some(())
                    .ok_or(count)
            })
            .await;
        }
        for (_, worker) in &self.workers {
            worker.goal.store(usize::MAX, Relaxed);
        }
    }

    async fn close(self) {
        for (_, worker) in &self.workers {
            worker.stop.store(true, Relaxed);
        }
        for (task, _) in self.workers {
            task.await.unwrap();
        }
        for client in &self.clients {
            eventually("the last audit", || audit(client)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bank_total_is_preserved_in_every_mode_while_regions_split() {
    let cluster = txn_cluster::for_calls().await;
    let bank = Bank::open(&cluster, &Mode::all().collect::<Vec<_>>()).await;
    for account in ["account-20", "account-10", "account-30"] {
        txn_cluster::split(&cluster, account).await;
        bank.progress().await;
    }
    txn_cluster::merge(&cluster, "account-20").await;
    bank.progress().await;
    bank.close().await;
}

/// This test does not use async commit, because the restart could interrupt such a commit and leave
/// its locks behind. `tikv-client` does not resolve those locks when it reads or writes.
#[tokio::test(flavor = "multi_thread")]
async fn bank_keeps_its_total_while_regions_split_and_a_node_restarts() {
    let mut cluster = txn_cluster::for_bank().await;
    let modes = Mode::all().filter(|mode| mode.protocol != Protocol::AsyncCommit);
    let bank = Bank::open(&cluster, &modes.collect::<Vec<_>>()).await;
    txn_cluster::disturb(&mut cluster, async || bank.progress().await).await;
    bank.close().await;
}
