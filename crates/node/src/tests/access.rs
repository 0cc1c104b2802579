//! Tests of access control, on nodes with TLS and callers with their own certificates.

mod connections;
mod http_api;
mod keys;
mod roles;
mod slow;

use std::ops::ControlFlow;

use strata_control::{Origin, calls};
use strata_keys::memcomparable;
use strata_net::CertificateFiles;
use strata_net::authority::Authority;
use strata_proto::PERMISSION_DENIED;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddUser, ChangeAccessRequest, ChangeGrant, Role, change_grant};
use strata_storage::{Cf, Direction, ReadView};
use strata_txn::ClusterView as _;
use tempfile::TempDir;
use tonic::client::Grpc;
use tonic::{Code, Request, Status};

use super::batch::Batch;
use super::fuzz::Raw;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster that uses TLS. Every node's certificate has the name "node".
struct Secured {
    nodes: Vec<TestNode>,
    engines: Vec<MemEngine>,
    authority: Authority,
    dir: TempDir,
}

fn add_user(name: &str, role: Role) -> Change {
    Change::AddUser(AddUser {
        name: name.to_owned(),
        role: role.into(),
    })
}

fn prefix_grant(user: &str, prefix: &'static str) -> ChangeGrant {
    ChangeGrant {
        user: user.to_owned(),
        keys: Some(change_grant::Keys::Prefix(prefix.into())),
        read_only: false,
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    (bytes.windows(text.len())).any(|window| window == text.as_bytes())
}

impl Secured {
    /// Starts a cluster without users.
    async fn start(stores: u64) -> Secured {
        let mut cluster = Secured {
            nodes: Vec::new(),
            engines: Vec::new(),
            authority: Authority::new("test").unwrap(),
            dir: TempDir::new().unwrap(),
        };
        let (files, mut config) = (cluster.certificate("node"), long_timeouts());
        config.security.ca_path = files.ca.display().to_string();
        config.security.cert_path = files.certificate.display().to_string();
        config.security.key_path = files.key.display().to_string();
        let (ids, mut listeners) = (Vec::from_iter(1..=stores), Vec::new());
        let mut addresses = BTreeMap::new();
        for id in &ids {
            let (listener, address) = port().await;
            listeners.push(listener);
            addresses.insert(*id, address);
        }
        for (id, listener) in (1..).zip(listeners) {
            let dir = new_dir(&ids, id, id + 10);
            cluster.engines.push(dir.engines.kv.clone());
            let started =
                TestNode::start_configured(id, listener, addresses.clone(), dir, config.clone());
            cluster.nodes.push(started.await);
        }
        for node in &cluster.nodes {
            let is_ready = |cluster: &Cluster| cluster.decisions().in_use == KNOWN_LEVEL;
            let ready = tokio::time::timeout(TIMEOUT, node.cluster.wait_until(is_ready));
            ready.await.unwrap();
        }
        cluster
    }

    /// Starts a cluster with access control enabled. The user "app" may write the prefix "a/" and
    /// the keyspace DEFAULT. The user "reader" may read both, and the user "idle" has no grant.
    async fn start_enabled(stores: u64) -> Secured {
        let cluster = Secured::start(stores).await;
        cluster.add_users().await;
        cluster.change(Change::Enable(true)).await;
        cluster
    }

    async fn add_users(&self) {
        self.change(add_user("node", Role::Node)).await;
        self.change(add_user("admin", Role::Admin)).await;
        self.change(add_user("idle", Role::Client)).await;
        for (user, read_only) in [("app", false), ("reader", true)] {
            self.change(add_user(user, Role::Client)).await;
            let prefix = prefix_grant(user, "a/");
            let keyspace = Some(change_grant::Keys::Keyspace("DEFAULT".to_owned()));
            for keys in [prefix.keys.clone(), keyspace] {
                let grant = ChangeGrant {
                    keys,
                    read_only,
                    ..prefix.clone()
                };
                self.change(Change::Grant(grant)).await;
            }
        }
    }

    fn certificate(&self, user: &str) -> CertificateFiles {
        let signed = self.authority.sign(user, &["127.0.0.1"], 4000).unwrap();
        let dir = TempDir::new_in(self.dir.path()).unwrap().keep();
        signed.write(&self.authority, &dir).unwrap()
    }

    fn security(&self, user: &str) -> Security {
        Security::read(self.certificate(user)).unwrap()
    }

    /// Connects a user to a store.
    async fn channel(&self, user: &str, store_id: u64) -> Channel {
        let connector = Connector {
            config: stable_connections().transport,
            security: Some(Arc::new(self.security(user))),
        };
        let address = &self.nodes[store_id as usize - 1].address;
        connector.channel(address).expect("an address")
    }

    /// Requests an access policy change as `user`. If the change is refused, returns the reason.
    async fn try_change(&self, user: &str, change: Change) -> Result<(), String> {
        let mut tools = StrataClient::new(self.channel(user, 1).await);
        let request = ChangeAccessRequest {
            change: Some(change),
            ..ChangeAccessRequest::default()
        };
        until(async || match tools.change_access(request.clone()).await {
            Ok(response) if response.get_ref().unconfirmed.is_empty() => Ok(Ok(())),
            Ok(response) => Err(format!("{response:?}")),
            Err(status) if status.message().contains("did not respond") => Err(status.to_string()),
            Err(status) => match status.code() {
                Code::Unavailable | Code::Aborted => Err(status.to_string()),
                _ => Ok(Err(status.message().to_owned())),
            },
        })
        .await
    }

    async fn change(&self, change: Change) {
        // Ignore errors from a removal. If a removal is retried after it has taken effect, the
        // retry finds nothing to remove and returns an error.
        let is_removal = matches!(change, Change::RemoveUser(_) | Change::Revoke(_));
        let before = self.nodes[0].cluster.access_version();
        if let Err(reason) = self.try_change("node", change).await {
            assert!(is_removal, "{reason}");
        }
        for node in &self.nodes {
            let has_changed = |cluster: &Cluster| cluster.access_version() > before;
            let changed = tokio::time::timeout(TIMEOUT, node.cluster.wait_until(has_changed));
            changed.await.unwrap();
        }
    }

    /// Returns the request context for a key. The key is encoded before its region is looked up.
    async fn context(&self, key: &[u8], api_version: ApiVersion) -> Context {
        let (node, boundary) = (&self.nodes[0], Bytes::from(memcomparable::encode(key)));
        let found = until(async || {
            let deadline = node.store.now() + TIMEOUT;
            (node.control.locate(boundary.clone(), deadline).await).ok_or("no leader")
        });
        let (region, leader) = found.await;
        Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            api_version: api_version.into(),
            ..Context::default()
        }
    }

    async fn timestamp(&self) -> u64 {
        let node = &self.nodes[0];
        let synced = until(async || {
            let sync = strata_proto::stratapb::coordinate_request::Body::Sync(Default::default());
            (node.control)
                .coordinate(sync, node.store.now() + TIMEOUT)
                .await
        });
        synced.await.timestamp
    }

    /// Returns all user data on the first store.
    fn data(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut pairs = Vec::new();
        for cf in Cf::DATA {
            let mut visit = |key: &[u8], value: &[u8]| {
                pairs.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            };
            (self.engines[0].scan(cf, b"", None, Direction::Forward, &mut visit)).unwrap();
        }
        pairs
    }

    async fn stop(self) {
        futures::future::join_all(self.nodes.into_iter().map(TestNode::stop)).await;
    }
}

/// Makes a call with one encoded message, and returns once the response's headers have arrived.
async fn open_call(
    channel: &Channel,
    path: &str,
    request: Request<Vec<u8>>,
) -> Result<tonic::Streaming<Bytes>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let call = grpc.server_streaming(request.map(Bytes::from), path.parse().unwrap(), Raw);
    Ok(call.await?.into_inner())
}

/// Makes a unary call with an encoded message, and returns the encoded response.
async fn call(channel: &Channel, path: &str, request: Request<Vec<u8>>) -> Result<Bytes, Status> {
    Ok((open_call(channel, path, request).await?.message().await?).unwrap())
}
