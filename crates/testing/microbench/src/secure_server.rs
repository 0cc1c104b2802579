//! Calls to a whole node over TLS, with and without access control.
//!
//! The client runs on a separate thread, which is not measured. Counting the client's instructions
//! would make the relative cost of access control look smaller. The same parts of the node are
//! measured as in [`crate::server`].

use std::path::Path;
use std::sync::Arc;

use anyhow::ensure;
use strata_client::{Admin, CertificateFiles, Options, RawClient, Security};
use strata_net::authority::Authority;
use strata_proto::PERMISSION_DENIED;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_grant::Keys;
use strata_proto::stratapb::{AddUser, ChangeGrant, Role};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::paths::HotPath;
use crate::server::{Call, Caller, KEYS, Node, START_MAX, VALUE_BYTES, config, load};

const NODE_USER: &str = "node";
/// The year in which the certificates expire.
const LAST_YEAR: i32 = 4000;

/// A single node with TLS, and a client connected to it.
struct SecureCaller {
    client: RawClient,
    client_runtime: Runtime,
    node: Node,
}

/// Starts a node with its data in `dir`, and returns the benchmark that repeats `call`. If `users`
/// is nonzero, enables access control and creates that many clients, each with its own key prefix.
///
/// # Errors
/// The node fails to start, or a call has an unexpected result.
pub fn prepare(dir: &Path, call: Call, users: u64) -> anyhow::Result<Box<dyn HotPath>> {
    let authority = Authority::new("hot-paths")?;
    let sign = |name: &str| -> anyhow::Result<CertificateFiles> {
        let signed = authority.sign(name, &["127.0.0.1"], LAST_YEAR)?;
        Ok(signed.write(&authority, &dir.join("tls").join(name))?)
    };
    let (node_files, client_files) = (sign(NODE_USER)?, sign(&user(0))?);
    let mut config = config();
    config.security.ca_path = node_files.ca.display().to_string();
    config.security.cert_path = node_files.certificate.display().to_string();
    config.security.key_path = node_files.key.display().to_string();
    config.security.insecure = strata_server::config::Switch::On;
    let node = Node::start(dir, config)?;
    let client_runtime = Builder::new_current_thread().enable_all().build()?;
    let address = node.address.as_str();
    let client = serve_during(&node, || {
        client_runtime.block_on(async {
            if users > 0 {
                enable_access(&connect(address, node_files).await?.admin(), users).await?;
            }
            let client = connect(address, client_files).await?;
            let foreign = client.get(b"foreign").await;
            let is_denied = foreign.is_err_and(|e| e.to_string().contains(PERMISSION_DENIED));
            ensure!(
                is_denied == (users > 0),
                "access control is not as requested"
            );
            Ok(client)
        })
    })?;
    let caller = SecureCaller {
        client,
        client_runtime,
        node,
    };
    load(caller, call)
}

/// Runs the node on this thread while `work` runs on another thread.
fn serve_during<T: Send>(node: &Node, work: impl FnOnce() -> T + Send) -> T {
    let (working, finished) = oneshot::channel::<()>();
    std::thread::scope(|threads| {
        let thread = threads.spawn(move || {
            let _working = working;
            work()
        });
        let _ = node.runtime.block_on(finished);
        (thread.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn user(number: u64) -> String {
    format!("user-{number:04}")
}

async fn connect(address: &str, files: CertificateFiles) -> anyhow::Result<RawClient> {
    let options = Options {
        operation_timeout: START_MAX,
        attempt_timeout: START_MAX / 10,
        connect_timeout: START_MAX / 10,
        ..Options::default()
    };
    let security = Some(Arc::new(Security::read(files)?));
    Ok(RawClient::connect_with(&[address], options, security).await?)
}

async fn enable_access(admin: &Admin, users: u64) -> anyhow::Result<()> {
    let add = |name: String, role: Role| {
        let role = role.into();
        Change::AddUser(AddUser { name, role })
    };
    let mut changes = vec![add(NODE_USER.to_owned(), Role::Node)];
    for name in (0..users).map(user) {
        changes.push(add(name.clone(), Role::Client));
        changes.push(Change::Grant(ChangeGrant {
            keys: Some(Keys::Prefix(format!("{name}/").into())),
            user: name,
            read_only: false,
        }));
    }
    changes.push(Change::Enable(true));
    for change in changes {
        admin.change_access(change).await?;
    }
    Ok(())
}

impl Caller for SecureCaller {
    fn send(&mut self, call: Call, operations: u64) -> anyhow::Result<u64> {
        let (client, runtime) = (&self.client, &self.client_runtime);
        serve_during(&self.node, || {
            runtime.block_on(async {
                let mut correct = 0;
                for number in 0..operations {
                    let key = format!("{}/key-{:016}", user(0), number % KEYS).into_bytes();
                    correct += u64::from(match call {
                        Call::Get => {
                            let value = client.get(&key).await?;
                            value.is_some_and(|value| value.len() == VALUE_BYTES)
                        }
                        Call::Put => client.put(&key, vec![b'v'; VALUE_BYTES]).await.is_ok(),
                    });
                }
                anyhow::Ok(correct)
            })
        })
    }
}
