//! An application that shares the workload's regions, and sends arbitrary transactional commands.
//!
//! It may write its own prefixes, and read those of the workload. It draws keys from both, and the
//! production rules decide which commands reach a store. Its timestamps are current, ahead, extreme,
//! or those of the workload's running transactions. No check is relaxed for the workload's keys.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_access::{Grants, Permissions};
use strata_client::internal::backend::Backend;
use strata_client::txn::ApiVersion;
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{self, Context, Mutation, Op};
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, Grant, Role, User};
use strata_txn::{Call, Request, call_name};

use super::backend::{ATTEMPT_TIMEOUT, SimBackend};
use super::host::Node;
use super::{GROUP_PREFIXES, SUPERVISOR, prefixed, system};
use crate::cluster::Cluster;
use crate::tasks::rpc::{Callee, call};

/// The second byte of the workload's keys, and of the neighbor's.
const WORKLOAD_MARK: char = '0';
const NEIGHBOR_MARK: char = '1';
/// Time between two commands. The neighbor does not wait for responses.
const PAUSE: Duration = Duration::from_millis(4);
/// One millisecond in a timestamp.
const MILLISECOND: u64 = 1 << 18;

static WORKLOAD: LazyLock<Permissions> = LazyLock::new(|| permissions(&[(WORKLOAD_MARK, false)]));
static NEIGHBOR: LazyLock<Permissions> =
    LazyLock::new(|| permissions(&[(WORKLOAD_MARK, true), (NEIGHBOR_MARK, false)]));

/// Grants the prefixes with these marks, each read-only or not. API v2 keys are also granted as
/// prefixes, so that both applications share regions there too.
fn permissions(marks: &[(char, bool)]) -> Permissions {
    let mut user = User {
        name: "user".to_owned(),
        role: Role::Client.into(),
        ..User::default()
    };
    for api in [ApiVersion::V1, ApiVersion::V2] {
        for group in GROUP_PREFIXES {
            user.grants
                .extend(marks.iter().map(|(mark, read_only)| Grant {
                    keys: Some(Keys::Prefix(prefixed(
                        api,
                        format!("{group}{mark}").as_bytes(),
                    ))),
                    read_only: *read_only,
                }));
        }
    }
    let policy = AccessPolicy {
        enabled: true,
        users: vec![user],
        ..AccessPolicy::default()
    };
    Permissions::new(Arc::new(policy), "user")
}

fn grants(of: &Permissions) -> &Grants {
    of.grants(false).expect("a client has grants")
}

pub(super) fn workload_grants() -> Grants {
    grants(&WORKLOAD).clone()
}

pub(super) fn owns(key: &[u8]) -> bool {
    grants(&NEIGHBOR).writable.contains(key)
}

impl Cluster {
    /// Returns how many of the neighbor's commands were served, by name, and how many of its
    /// records were stored, by kind.
    #[must_use]
    pub fn neighbor_counts(&self) -> BTreeMap<&'static str, u64> {
        self.journal().neighbor.clone()
    }
}

pub(super) struct Neighbor {
    backend: Arc<SimBackend>,
    space: usize,
    rng: ChaCha8Rng,
    /// Consecutive commands often share this, so that they find each other's locks.
    start_ts: u64,
}

impl Neighbor {
    pub(super) fn start(cluster: &mut Cluster, space: usize) {
        let (_, backend) = cluster.start_process(space);
        let rng = ChaCha8Rng::seed_from_u64(cluster.rng.random());
        let mut neighbor = Neighbor {
            backend,
            space,
            rng,
            start_ts: 0,
        };
        let run = async move {
            while !neighbor.backend.journal.lock().is_stopping {
                neighbor.backend.port.sleep(PAUSE).await;
                neighbor.send().await;
            }
        };
        cluster.spawn(SUPERVISOR, Box::pin(run));
    }

    async fn send(&mut self) -> Option<()> {
        let backend = self.backend.clone();
        let group = self.one_of(&GROUP_PREFIXES);
        let key = self.key(group);
        let position = encode(&key).into();
        let (region, leader) = system::locate(&backend.port, position, ATTEMPT_TIMEOUT).await?;
        let mut context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..Context::default()
        };
        if backend.api == ApiVersion::V2 {
            context.set_api_version(kvrpcpb::ApiVersion::V2);
        }
        let other = self.key(group);
        let request = self.draw(Some(context), key, other);
        NEIGHBOR.admit_txn(false, &request).ok()?;
        let (name, form) = (
            call_name(&request)?,
            self.one_of(&[Call::Unary, Call::Streamed]),
        );
        let serve = move |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
            let grants = Some(grants(&NEIGHBOR).clone());
            Box::pin(async move {
                node.service
                    .execute_as(grants, form, request, deadline)
                    .await
                    .is_ok()
            })
        };
        self.backend.spawn(Box::pin(async move {
            let store = Callee::Store(leader.store_id);
            if matches!(
                call(&backend.port, store, ATTEMPT_TIMEOUT, serve).await,
                Ok(true)
            ) {
                *backend.journal.lock().neighbor.entry(name).or_default() += 1;
            }
        }));
        Some(())
    }

    fn one_of<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).expect("a choice").clone()
    }

    fn key(&mut self, group: char) -> Bytes {
        let backend = self.backend.clone();
        if self.rng.random_ratio(1, 3) {
            return self.one_of(&backend.keys);
        }
        let key = format!("{group}{NEIGHBOR_MARK}{}", self.rng.random_range(0..3));
        prefixed(backend.api, key.as_bytes())
    }

    fn timestamp(&mut self) -> u64 {
        let journal = self.backend.journal.lock();
        let (now, running) = (
            journal.live.newest_ts,
            &journal.spaces[self.space].history.transactions,
        );
        match self.rng.random_range(0..12) {
            0 => 0,
            1 => u64::MAX,
            2 => self.rng.random(),
            3..=5 => now + self.rng.random_range(0..1200 * MILLISECOND),
            6..=9 => running
                .iter()
                .nth_back(self.rng.random_range(0..6))
                .map_or(now, |txn| txn.start_ts),
            _ => now,
        }
    }

    fn draw(&mut self, context: Option<Context>, key: Bytes, other: Bytes) -> Request {
        if self.rng.random_ratio(1, 4) {
            self.start_ts = self.timestamp();
        }
        let (start_version, version, second) = (self.start_ts, self.timestamp(), self.timestamp());
        let (optional, lock_ttl) = (
            self.one_of(&[0, version]),
            self.one_of(&[0, 100, 3_000, u64::MAX]),
        );
        // A command without keys applies to the whole region.
        let keys = [key.clone(), other.clone()][..self.rng.random_range(0..=2)].to_vec();
        let end_key = self.one_of(&[other.clone(), Bytes::new()]);
        let mutations = |op: Op| {
            vec![Mutation {
                op: op.into(),
                key: key.clone(),
                value: "v".into(),
                ..Mutation::default()
            }]
        };
        match self.rng.random_range(0..20) {
            0 => Request::Get(kvrpcpb::GetRequest {
                context,
                key,
                version,
                ..Default::default()
            }),
            1 => Request::BatchGet(kvrpcpb::BatchGetRequest {
                context,
                keys,
                version,
                ..Default::default()
            }),
            2 => Request::Scan(kvrpcpb::ScanRequest {
                context,
                start_key: key,
                end_key,
                limit: 10,
                version,
                reverse: self.rng.random(),
                ..Default::default()
            }),
            3 => Request::ScanLock(kvrpcpb::ScanLockRequest {
                context,
                max_version: version,
                start_key: key,
                end_key,
                limit: 0,
            }),
            4..=6 => Request::Prewrite(kvrpcpb::PrewriteRequest {
                context,
                mutations: mutations(self.one_of(&[
                    Op::Put,
                    Op::Del,
                    Op::Lock,
                    Op::Insert,
                    Op::CheckNotExists,
                ])),
                primary_lock: other,
                start_version,
                lock_ttl,
                for_update_ts: optional,
                min_commit_ts: self.one_of(&[0, second]),
                skip_constraint_check: self.rng.random(),
                use_async_commit: self.rng.random(),
                secondaries: keys,
                try_one_pc: self.rng.random(),
                ..Default::default()
            }),
            7 => Request::PessimisticLock(kvrpcpb::PessimisticLockRequest {
                context,
                mutations: mutations(Op::PessimisticLock),
                primary_lock: other,
                start_version,
                lock_ttl,
                for_update_ts: version,
                wait_timeout: self.one_of(&[-1, 0, i64::MAX]),
                return_values: self.rng.random(),
                min_commit_ts: self.one_of(&[0, second]),
                ..Default::default()
            }),
            8 => Request::Commit(kvrpcpb::CommitRequest {
                context,
                start_version,
                keys,
                commit_version: version,
            }),
            9 => Request::BatchRollback(kvrpcpb::BatchRollbackRequest {
                context,
                start_version,
                keys,
            }),
            10 => Request::PessimisticRollback(kvrpcpb::PessimisticRollbackRequest {
                context,
                start_version,
                for_update_ts: version,
                keys,
            }),
            11 => Request::Cleanup(kvrpcpb::CleanupRequest {
                context,
                key,
                start_version,
                current_ts: optional,
            }),
            12 => Request::TxnHeartBeat(kvrpcpb::TxnHeartBeatRequest {
                context,
                primary_lock: key,
                start_version,
                advise_lock_ttl: lock_ttl,
            }),
            13 => Request::CheckSecondaryLocks(kvrpcpb::CheckSecondaryLocksRequest {
                context,
                keys,
                start_version,
            }),
            14 => Request::DeleteRange(kvrpcpb::DeleteRangeRequest {
                context,
                start_key: key,
                end_key,
                notify_only: self.rng.random(),
            }),
            15 | 16 => Request::ResolveLock(kvrpcpb::ResolveLockRequest {
                context,
                start_version: self.one_of(&[0, start_version]),
                commit_version: optional,
                txn_infos: self.one_of(&[
                    vec![],
                    vec![kvrpcpb::TxnInfo {
                        txn: second,
                        status: optional,
                    }],
                ]),
                keys,
            }),
            _ => Request::CheckTxnStatus(kvrpcpb::CheckTxnStatusRequest {
                context,
                primary_key: key,
                lock_ts: start_version,
                caller_start_ts: second,
                current_ts: version,
                rollback_if_not_exist: self.rng.random(),
                force_sync_commit: self.rng.random(),
                resolving_pessimistic_lock: self.rng.random(),
                verify_is_primary: self.rng.random(),
                strata_settles: self.rng.random(),
            }),
        }
    }
}
