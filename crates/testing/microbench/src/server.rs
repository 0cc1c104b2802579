//! Calls to a whole node over a socket.
//!
//! The measured thread runs the client, and the node's network code, Raft shards and timers. The
//! shards and timers add a few instructions per second of run time. The store's other threads are
//! not counted.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use strata_client::{Options, Scheduler};
use strata_proto::kvrpcpb::{self, RawGetRequest, RawPutRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_server::NodeOptions;
use strata_server::config::Config;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use crate::paths::{HotPath, check_count};

/// Number of keys, which are written and read repeatedly.
pub const KEYS: u64 = 512;
/// Size of each value.
pub const VALUE_BYTES: usize = 256;
/// Timeout for starting the node, which is slow under callgrind.
pub const START_MAX: Duration = Duration::from_secs(600);
/// Pause between two lookups of the leader.
pub const POLL: Duration = Duration::from_millis(50);

/// The kind of call that a benchmark measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// `RawGet` of an existing key.
    Get,
    /// `RawPut`.
    Put,
}

/// A single node. Its tasks run only while a thread is blocked on `runtime`.
pub struct Node {
    /// Runs the node's tasks.
    pub runtime: Runtime,
    /// The address on which the node listens.
    pub address: String,
    /// Dropping this sender stops the node.
    running: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Node {
    /// Starts a node with its data in `dir`.
    ///
    /// # Errors
    /// No port is free, or the runtime cannot be created.
    pub fn start(dir: &Path, config: Config) -> anyhow::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let address = free_address()?;
        let options = NodeOptions {
            peers: Vec::new(),
            vouch: Vec::new(),
            id: 1,
            addr: address.clone(),
            advertise_addr: None,
            data_dir: dir.join("node"),
            initial_cluster: BTreeMap::from([(1, address.clone())]),
            join: Vec::new(),
            labels: Vec::new(),
            cluster_token: None,
            regions: None,
            replicas: Some(1),
            config,
            config_warnings: Vec::new(),
            config_file: None,
            build: String::new(),
        };
        let (running, stopped) = oneshot::channel::<()>();
        let task = runtime.spawn(async move {
            let stopped = async move { drop(stopped.await) };
            if let Err(error) = strata_node::run(options, stopped).await {
                eprintln!("the node has stopped: {error}");
            }
        });
        Ok(Self {
            runtime,
            address,
            running: Some(running),
            task,
        })
    }
}

impl Drop for Node {
    /// Waits for the node to stop, because its threads must not use RocksDB while static
    /// destructors run at process exit.
    fn drop(&mut self) {
        self.running = None;
        let _ = self.runtime.block_on(&mut self.task);
    }
}

/// A node together with a client that is connected to it.
pub trait Caller {
    /// Sends `operations` calls, one at a time, and returns the number of correct responses.
    ///
    /// # Errors
    /// A call fails.
    fn send(&mut self, call: Call, operations: u64) -> anyhow::Result<u64>;
}

/// Repeats one kind of call, and counts the correct responses.
struct Calls<C> {
    caller: C,
    call: Call,
    correct: u64,
}

impl<C: Caller> HotPath for Calls<C> {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        self.correct += self.caller.send(self.call, operations)?;
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        check_count("correct responses", self.correct, operations)
    }
}

/// Writes all keys, and returns the benchmark that repeats `call`.
///
/// # Errors
/// A put fails.
pub fn load(mut caller: impl Caller + 'static, call: Call) -> anyhow::Result<Box<dyn HotPath>> {
    caller.send(Call::Put, KEYS)?;
    Ok(Box::new(Calls {
        caller,
        call,
        correct: 0,
    }))
}

/// A single node, and a client without TLS.
struct PlainCaller {
    node: Node,
    client: TikvClient<Channel>,
    context: kvrpcpb::Context,
}

/// Starts a node with its data in `dir`, and returns the benchmark that repeats `call`.
///
/// # Errors
/// The node fails to start, or a put fails.
pub fn prepare(dir: &Path, call: Call) -> anyhow::Result<Box<dyn HotPath>> {
    let node = Node::start(dir, config())?;
    let (client, context) = node.runtime.block_on(connect(&node.address))?;
    let caller = PlainCaller {
        node,
        client,
        context,
    };
    load(caller, call)
}

/// Returns a configuration with long timeouts, so that calls do not fail on a slow machine and
/// timer ticks add little to the instruction count.
pub fn config() -> Config {
    let mut config = Config::default();
    config.raft.tick_interval = Duration::from_millis(250);
    // Keep the election timeout short, because startup may have to wait for it.
    config.raft.election_ticks = 3;
    config.raft.heartbeat_ticks = 1;
    config.server.park_time = Duration::from_secs(10);
    // After a flush, reads also search tables. Only a slow machine would get that far.
    config.storage.flush_interval = Duration::from_secs(3600);
    config.transport.keepalive = Duration::from_secs(600);
    config
}

/// Returns an address with a free port.
fn free_address() -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    Ok(listener.local_addr()?.to_string())
}

/// Connects to the node. Returns the client, and the request context to use in calls.
async fn connect(address: &str) -> anyhow::Result<(TikvClient<Channel>, kvrpcpb::Context)> {
    let options = Options {
        operation_timeout: START_MAX,
        ..Options::default()
    };
    let scheduler = Scheduler::connect(&[address], options).await?;
    let until = Instant::now() + START_MAX;
    // Retry until the region has a leader, because a lookup may return before the first election
    // has finished.
    let found = loop {
        let found = scheduler.region(&key(0)).await?;
        if found.leader.is_some() {
            break found;
        }
        ensure!(Instant::now() < until, "the region has no leader");
        tokio::time::sleep(POLL).await;
    };
    let context = kvrpcpb::Context {
        region_id: found.region.id,
        region_epoch: found.region.region_epoch,
        peer: found.leader,
        ..kvrpcpb::Context::default()
    };
    let client = TikvClient::connect(format!("http://{address}")).await?;
    Ok((client, context))
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("hot-path-key-{:016}", number % KEYS))
}

impl Caller for PlainCaller {
    fn send(&mut self, call: Call, operations: u64) -> anyhow::Result<u64> {
        let (runtime, client) = (&self.node.runtime, &mut self.client);
        let context = Some(self.context.clone());
        runtime.block_on(async {
            let mut correct = 0;
            for number in 0..operations {
                let (key, context) = (key(number), context.clone());
                correct += u64::from(match call {
                    Call::Get => {
                        let request = RawGetRequest {
                            context,
                            key,
                            ..RawGetRequest::default()
                        };
                        let response = client.raw_get(request).await?.into_inner();
                        response.value.len() == VALUE_BYTES
                    }
                    Call::Put => {
                        let request = RawPutRequest {
                            context,
                            key,
                            value: Bytes::from(vec![b'v'; VALUE_BYTES]),
                            ..RawPutRequest::default()
                        };
                        let response = client.raw_put(request).await?.into_inner();
                        response.region_error.is_none() && response.error.is_empty()
                    }
                });
            }
            anyhow::Ok(correct)
        })
    }
}
