//! Calls to a whole node over a socket.
//!
//! The client and the node's network run in the thread whose instructions are counted. The node's store
//! has threads of its own, which are not counted (see `store`). So the count covers messages, HTTP/2 and
//! metrics.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use strata_client::{Options, Scheduler};
use strata_proto::kvrpcpb::{self, RawGetRequest, RawPutRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_server::NodeOptions;
use strata_server::config::Config;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tonic::transport::Channel;

use crate::paths::{HotPath, check_count};

/// Keys that are written and read, over and over.
const KEYS: u64 = 512;
const VALUE_BYTES: usize = 256;
/// Highest time for the node's start, which is slow under callgrind.
const START_MAX: Duration = Duration::from_secs(120);

/// The measured call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// `RawGet` of a value that is there.
    Get,
    /// `RawPut`.
    Put,
}

/// One node, and a client of it.
pub struct ServerCall {
    runtime: Runtime,
    client: TikvClient<Channel>,
    context: kvrpcpb::Context,
    call: Call,
    good: u64,
    /// Stops the node when it is dropped.
    _running: oneshot::Sender<()>,
}

impl ServerCall {
    /// A node with its data in `folder`, which holds all keys.
    ///
    /// # Errors
    /// It does not start, or refuses a put.
    pub fn new(folder: &Path, call: Call) -> anyhow::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let address = free_address()?;
        let options = NodeOptions {
            id: 1,
            addr: address.clone(),
            advertise_addr: None,
            data_dir: folder.join("node"),
            initial_cluster: BTreeMap::from([(1, address.clone())]),
            join: Vec::new(),
            labels: Vec::new(),
            cluster_token: None,
            regions: None,
            replicas: Some(1),
            config: Config::default(),
            config_warnings: Vec::new(),
            program: String::new(),
        };
        let (running, stopped) = oneshot::channel::<()>();
        runtime.spawn(async move {
            let stopped = async move { drop(stopped.await) };
            if let Err(error) = strata_server::node::run(options, stopped).await {
                eprintln!("the node has ended: {error}");
            }
        });
        let (client, context) = runtime.block_on(connect(&address))?;
        let mut served = Self {
            runtime,
            client,
            context,
            call: Call::Put,
            good: 0,
            _running: running,
        };
        served.run(KEYS)?;
        (served.call, served.good) = (call, 0);
        Ok(served)
    }
}

/// An address with a free port.
fn free_address() -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    Ok(listener.local_addr()?.to_string())
}

/// A client, and the context of its calls.
async fn connect(address: &str) -> anyhow::Result<(TikvClient<Channel>, kvrpcpb::Context)> {
    let options = Options {
        operation_timeout: START_MAX,
        ..Options::default()
    };
    let scheduler = Scheduler::connect(&[address], options).await?;
    let found = scheduler.region(&key(0)).await?;
    let context = kvrpcpb::Context {
        region_id: found.region.id,
        region_epoch: found.region.region_epoch,
        peer: Some(found.leader.context("the region has no leader")?),
        ..kvrpcpb::Context::default()
    };
    let client = TikvClient::connect(format!("http://{address}")).await?;
    Ok((client, context))
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("hot-path-key-{:016}", number % KEYS))
}

impl HotPath for ServerCall {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        let Self {
            runtime, client, ..
        } = self;
        let (call, context) = (self.call, Some(self.context.clone()));
        self.good += runtime.block_on(async {
            let mut good = 0;
            for number in 0..operations {
                let (key, context) = (key(number), context.clone());
                good += u64::from(match call {
                    Call::Get => {
                        let request = RawGetRequest {
                            context,
                            key,
                            ..RawGetRequest::default()
                        };
                        let answer = client.raw_get(request).await?.into_inner();
                        answer.value.len() == VALUE_BYTES
                    }
                    Call::Put => {
                        let request = RawPutRequest {
                            context,
                            key,
                            value: Bytes::from(vec![b'v'; VALUE_BYTES]),
                            ..RawPutRequest::default()
                        };
                        let answer = client.raw_put(request).await?.into_inner();
                        answer.region_error.is_none() && answer.error.is_empty()
                    }
                });
            }
            anyhow::Ok(good)
        })?;
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        check_count("good answers", self.good, operations)
    }
}
