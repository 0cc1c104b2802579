//! Two applications that share a cluster under access control.

use super::{Cluster, ClusterOptions, NODE_USER};
use crate::{ClientProgram, DEADLINE, eventually};
use anyhow::ensure;
use nix::sys::signal::Signal;
use strata_client::{Connection, TxnClient};
use strata_proto::pdpb::GetGcSafePointRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_grant::Keys;
use strata_proto::stratapb::{AddUser, ChangeGrant, ChangeKeyspaceRequest, Role};

/// One pair of user names per application. The first is the application's own user, and the second
/// is the other application's user. The user `NAME` is granted access to the key prefix `NAME/` and
/// to the keyspace `NAME`.
pub const APPLICATIONS: [(&str, &str); 2] = [("alice", "bob"), ("bob", "alice")];

/// The node that leads region 1, and so runs the scheduler, for the whole test. The scheduler stays
/// on one node because some clients need many seconds to find it after a move.
const SCHEDULER_NODE: u64 = 1;
const RESTARTED_NODE: u64 = 2;

/// A step that `Cluster::check_sharing` asks each application to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SharingStep {
    /// Writes and reads one more key, both raw and in a transaction.
    Write,
    /// Checks that scans return exactly the application's own keys, and that access to the other
    /// application's keys is refused. Also requests GC up to the current timestamp. That request
    /// must not move the safe point.
    Check,
}

impl Cluster {
    /// Starts three nodes with TLS, and enables access control for the [`APPLICATIONS`]. Their
    /// prefixes lie in the first region.
    ///
    /// # Panics
    /// If the cluster is not ready in time.
    pub async fn start_shared() -> Self {
        let options = ClusterOptions {
            tls: true,
            regions: Some(6),
            ..ClusterOptions::default()
        };
        let cluster = Self::start_with(options.stable()).await;
        let add = |name: &str, role: Role| {
            let (name, role) = (name.to_owned(), role.into());
            Change::AddUser(AddUser { name, role })
        };
        cluster.change_access(add(NODE_USER, Role::Node)).await;
        let admin = cluster.client().await.admin();
        for (user, _) in APPLICATIONS {
            let create = ChangeKeyspaceRequest {
                name: user.to_owned(),
                ..ChangeKeyspaceRequest::default()
            };
            eventually("a keyspace", || admin.change_keyspace(create.clone())).await;
            cluster.change_access(add(user, Role::Client)).await;
            let prefix = Keys::Prefix(format!("{user}/").into());
            cluster.grant(user, prefix).await;
            cluster.grant(user, Keys::Keyspace(user.to_owned())).await;
        }
        cluster.change_access(Change::Enable(true)).await;
        cluster
    }

    /// Lets a user read and write these keys.
    ///
    /// # Panics
    /// If the stores do not confirm the grant in time.
    pub async fn grant(&self, user: &str, keys: Keys) {
        let grant = ChangeGrant {
            user: user.to_owned(),
            keys: Some(keys),
            read_only: false,
        };
        self.change_access(Change::Grant(grant)).await;
    }

    /// Changes the access policy.
    ///
    /// # Panics
    /// If the stores do not confirm the change in time.
    pub async fn change_access(&self, change: Change) {
        let admin = self.client().await.admin();
        eventually("all stores to confirm a change", || async {
            let response = admin.change_access(change.clone()).await?;
            ensure!(response.unconfirmed.is_empty(), "{response:?}");
            Ok(())
        })
        .await;
    }

    /// Restarts the node that leads all data regions while the applications write. Then moves the
    /// leaders back to that node, and has each application check that it can access only its own
    /// keys. The callback `step` must run the given step in every application, and wait for all of
    /// them.
    ///
    /// # Panics
    /// If a wait times out, or an application's GC call has moved the safe point.
    pub async fn check_sharing(&mut self, mut step: impl AsyncFnMut(SharingStep)) {
        let transactions = TxnClient::new(self.client().await.scheduler().clone());
        let begun = eventually("a timestamp", || transactions.timestamp()).await;
        self.place_leaders().await;
        step(SharingStep::Write).await;
        let stopped = self.stop(RESTARTED_NODE, Signal::SIGTERM);
        tokio::join!(step(SharingStep::Write), stopped);
        step(SharingStep::Write).await;
        self.start_node(RESTARTED_NODE);
        tokio::join!(step(SharingStep::Write), self.wait_ready());
        self.place_leaders().await;
        step(SharingStep::Write).await;
        step(SharingStep::Check).await;
        let safe_point = eventually("the safe point", || self.requested_safe_point()).await;
        assert!(
            safe_point < begun.version(),
            "a client moved the safe point"
        );
    }

    /// Like [`Cluster::check_sharing`], for applications that are separate programs. Each program
    /// reads a step (`write` or `check`) as a line of input, runs it, and prints `done`. The
    /// programs exit after the `check` step.
    ///
    /// # Panics
    /// In the same cases as `check_sharing`, and if a program fails.
    pub async fn check_sharing_programs(&mut self, mut programs: Vec<ClientProgram>) {
        self.check_sharing(async |step| {
            for program in &mut programs {
                program.write_line(match step {
                    SharingStep::Write => "write",
                    SharingStep::Check => "check",
                });
            }
            for program in &mut programs {
                program.wait_for_line("done").await;
            }
        })
        .await;
        for program in programs {
            program.succeeded().await;
        }
    }

    async fn place_leaders(&self) {
        let client = self.client().await;
        let admin = client.admin();
        let regions = eventually("the regions", || client.scheduler().all_regions()).await;
        let data = regions.iter().map(|info| (info.region.id, RESTARTED_NODE));
        for (region_id, to) in data.chain([(1, SCHEDULER_NODE)]) {
            eventually("a transfer", || admin.transfer_leader(region_id, to)).await;
        }
    }

    /// Returns the GC safe point as `GetGCSafePoint` reports it: the highest value that a client
    /// has requested or that GC has reached.
    async fn requested_safe_point(&self) -> anyhow::Result<u64> {
        let (address, security) = (self.address(SCHEDULER_NODE), self.security.clone());
        let mut pd = PdClient::new(Connection::with_security(&address, DEADLINE, security)?);
        let response = pd.get_gc_safe_point(GetGcSafePointRequest::default());
        let response = response.await?.into_inner();
        let error = response.header.and_then(|header| header.error);
        ensure!(error.is_none(), "{error:?}");
        Ok(response.safe_point)
    }
}
