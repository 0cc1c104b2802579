//! Applications that share a cluster through the unmodified `tikv-client` crate.

use anyhow::ensure;
use strata_proto::stratapb::ChangeGrant;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_grant::Keys;
use strata_proto::{PERMISSION_DENIED, QUOTA_EXCEEDED};
use strata_tests::tls_flags;
use strata_tests::{APPLICATIONS, Cluster, SharingStep, eventually, eventually_sync};
use tikv_client::{CheckLevel, Key, RawClient, Transaction, TransactionClient, TransactionOptions};

type Result<T> = std::result::Result<T, Box<tikv_client::Error>>;

/// The clients of one user, in API v1 or in one keyspace.
struct Clients {
    raw: RawClient,
    transactions: TransactionClient,
}

impl Clients {
    async fn connect(cluster: &Cluster, user: &str, keyspace: Option<&str>) -> Self {
        let mut config = cluster.tikv_config(user);
        if let Some(keyspace) = keyspace {
            config = config.with_keyspace(keyspace);
        }
        let raw = RawClient::new_with_config(cluster.endpoints(), config.clone());
        let transactions = TransactionClient::new_with_config(cluster.endpoints(), config);
        Self {
            raw: raw.await.unwrap(),
            transactions: transactions.await.unwrap(),
        }
    }

    async fn begin(&self) -> Result<Transaction> {
        let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
        Ok(self.transactions.begin_with_options(options).await?)
    }

    async fn commit(&self, key: Key, value: &str) -> Result<()> {
        let mut txn = self.begin().await?;
        txn.put(key, value).await?;
        txn.commit().await?;
        Ok(())
    }

    async fn read(&self, key: Key) -> Result<Option<Vec<u8>>> {
        let mut txn = self.begin().await?;
        Ok(txn.get(key).await?)
    }

    async fn scan(&self, limit: u32) -> Result<Vec<Key>> {
        let mut txn = self.begin().await?;
        let keys = txn.scan_keys(.., limit).await?;
        Ok(keys.collect())
    }

    async fn gc(&self) -> Result<bool> {
        let now = self.transactions.current_timestamp().await?;
        Ok(self.transactions.gc(now).await?)
    }
}

/// Repeats a call until it succeeds or is refused, and returns `None` if it is refused. The
/// repetition is needed because the client may use up its own retries during a node's restart.
async fn settled<T, E: ToString, F>(call: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = std::result::Result<T, E>>,
{
    eventually("a call to succeed or be refused", || async {
        match call().await {
            Ok(response) => Ok(Some(response)),
            Err(error) if error.to_string().contains(PERMISSION_DENIED) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

struct Application {
    user: &'static str,
    own: Clients,
    neighbor: &'static str,
    /// Clients that authenticate as this user, and try to access the other user's keys.
    foreign: Clients,
    written: Vec<Key>,
}

impl Application {
    async fn write(&mut self) {
        let own = &self.own;
        let key = Key::from(format!("{}/{}", self.user, self.written.len()));
        settled(|| own.raw.put(key.clone(), "raw")).await.unwrap();
        settled(|| own.commit(key.clone(), "txn")).await.unwrap();
        let value = settled(|| own.raw.get(key.clone())).await.unwrap();
        assert_eq!(value.unwrap(), b"raw");
        let value = settled(|| own.read(key.clone())).await.unwrap();
        assert_eq!(value.unwrap(), b"txn");
        self.written.push(key);
    }

    async fn check(&self) {
        let (own, foreign) = (&self.own, &self.foreign);
        let key = Key::from(format!("{}/0", self.neighbor));
        assert_eq!(settled(|| foreign.raw.put(key.clone(), "x")).await, None);
        assert_eq!(settled(|| foreign.raw.get(key.clone())).await, None);
        assert_eq!(settled(|| foreign.commit(key.clone(), "x")).await, None);
        assert_eq!(settled(|| foreign.read(key.clone())).await, None);

        // In API v1, `tikv-client` ends an unbounded raw scan after the first region. That is
        // enough here, because the first region holds the keys of both users.
        let limit = 4 * self.written.len() as u32;
        let keys = settled(|| own.raw.scan_keys(.., limit)).await;
        assert_eq!(keys.unwrap(), self.written);
        assert_eq!(settled(|| own.scan(limit)).await.unwrap(), self.written);
        assert_eq!(settled(|| own.gc()).await, Some(true));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_applications_share_a_cluster_while_a_node_restarts() {
    let mut cluster = Cluster::start_shared().await;
    let mut applications = Vec::new();
    for (user, neighbor) in APPLICATIONS {
        for (own, foreign) in [(None, None), (Some(user), Some(neighbor))] {
            applications.push(Application {
                user,
                own: Clients::connect(&cluster, user, own).await,
                neighbor,
                foreign: Clients::connect(&cluster, user, foreign).await,
                written: Vec::new(),
            });
        }
    }
    cluster
        .check_sharing(async |step| {
            for application in &mut applications {
                match step {
                    SharingStep::Write => application.write().await,
                    SharingStep::Check => application.check().await,
                }
            }
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_with_a_fast_clock_hides_no_commit_of_another_application() {
    let cluster = Cluster::start_shared().await;
    let read_only = Change::Grant(ChangeGrant {
        user: "alice".to_owned(),
        keys: Some(Keys::Prefix("bob/".into())),
        read_only: true,
    });
    cluster.change_access(read_only).await;
    let reader = Clients::connect(&cluster, "alice", None).await.transactions;
    let writer = Clients::connect(&cluster, "bob", None).await;
    let options = || TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
    let key = Key::from("bob/key".to_owned());
    settled(|| writer.commit(key.clone(), "first"))
        .await
        .unwrap();
    // The reader may only read the first key, and may write the second. They share a region.
    for read_key in ["bob/other", "alice/own"] {
        let mut ahead = reader.current_timestamp().await.unwrap();
        ahead.physical += 900;
        let mut snapshot = reader.snapshot(ahead, options());
        snapshot.get(read_key.to_owned()).await.unwrap();
        let txn = writer
            .transactions
            .begin_with_options(options().try_one_pc());
        let mut txn = txn.await.unwrap();
        txn.put(key.clone(), read_key).await.unwrap();
        txn.commit().await.unwrap();
        assert_eq!(
            writer.read(key.clone()).await.unwrap(),
            Some(read_key.into())
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspace_over_its_quota_refuses_only_its_own_puts_until_the_quota_is_removed() {
    let cluster = Cluster::start_shared().await;
    let (endpoints, flags) = (
        cluster.endpoints_flag(),
        tls_flags(&cluster.certificates_of("node")),
    );
    let strata = |command: &str| {
        let mut args = vec!["--endpoints", &endpoints, "--timeout", "60"];
        args.extend(flags.iter().map(String::as_str).chain(command.split(' ')));
        strata_tests::strata(&args, b"")
    };
    let alice = Clients::connect(&cluster, "alice", Some("alice")).await;
    let bob = Clients::connect(&cluster, "bob", Some("bob")).await;
    let key = || Key::from("key".to_owned());
    settled(|| alice.commit(key(), "first")).await.unwrap();
    strata("quota set 1B --keyspace alice").expect(0);
    eventually("both kinds of puts to be refused", || async {
        for result in [
            alice.raw.put(key(), "raw").await.map_err(Box::new),
            alice.commit(key(), "first").await,
        ] {
            ensure!(format!("{result:?}").contains(QUOTA_EXCEEDED), "{result:?}");
        }
        Ok(())
    })
    .await;
    assert_eq!(
        settled(|| alice.read(key())).await.unwrap().unwrap(),
        b"first"
    );
    settled(|| alice.raw.delete(key())).await.unwrap();
    settled(|| bob.commit(key(), "other")).await.unwrap();

    let usage = strata("usage").expect(0).stdout;
    let exceeded = usage.lines().find(|line| line.contains("1 B (exceeded)"));
    assert!(
        exceeded.is_some_and(|line| line.starts_with(r#"keyspace "alice""#)),
        "{usage}"
    );
    assert!(usage.contains(r#"prefix "bob/""#), "{usage}");
    eventually_sync("the metrics", || {
        let pages = cluster
            .ids()
            .into_iter()
            .map(|id| Ok(cluster.page(id, "/metrics")?.body));
        let text = pages.collect::<anyhow::Result<String>>()?;
        assert!(!text.contains("alice") && !text.contains("bob"), "{text}");
        ensure!(text.contains("strata_quota_exceeded{scope=\"keyspace-1\"} 1\n"));
        ensure!(text.contains("strata_usage_keys{scope=\"keyspace-2\"} 1\n"));
        Ok(())
    })
    .await;

    strata("quota remove --keyspace alice").expect(0);
    strata("quota remove --keyspace alice").expect(1);
    settled(|| alice.commit(key(), "second")).await.unwrap();
}
