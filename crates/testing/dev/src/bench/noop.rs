//! A server that returns constant responses to PD lookups, RawPut and RawGet. The raw calls may
//! be unary or part of `BatchCommands`.
//!
//! It shows the highest throughput that the client, gRPC and this machine allow. It uses the same
//! network code and settings as a node, but has no store. It runs as a child process.

use super::args::NoopServerArgs;
use bytes::Bytes;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use strata::bench::{Kind, LoadArgs, Plan, Server, run_load, runtime};
use strata::exit::{Failure, Outcome};
use strata::{Format, end_with_parent};
use strata_client::{Options, RawClient};
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Batched;
use strata_proto::tikvpb::batch_commands_response::{self, response::Cmd};
use strata_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use strata_proto::{kvrpcpb, metapb, pdpb, rpc};
use strata_server::config::{Config, ENVIRONMENT_PREFIX};
use strata_server::{Handlers, add_handlers};
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

/// Number of regions that the server claims to have, as in a new cluster.
const REGIONS: u64 = 6;
/// The server reports a repetition of this byte as the value of every key.
const VALUE_BYTE: u8 = 0x5a;

/// Starts the server, and runs puts and then gets against it.
pub fn run(format: Format, mut args: LoadArgs) -> Outcome {
    let child = Child::start(args.value_size)?;
    args.server_pids = vec![child.pid()];
    args.loaded = true;
    let options = Options {
        connections_per_store: args.connections as usize,
        ..Options::default()
    };
    runtime(&args)?.block_on(async {
        let client = RawClient::connect(&[&child.address], options).await?;
        let mut plan = Plan::over_regions(client.scheduler(), Kind::Put, &args).await?;
        plan.fill_values(VALUE_BYTE);
        for kind in [Kind::Put, Kind::Get] {
            let server = Server::Raw(client.clone());
            run_load(format, "noop", server, kind, &plan, &args).await?;
        }
        Ok(())
    })
}

/// The server's child process.
pub struct Child {
    /// The address that the server listens on.
    pub address: String,
    process: std::process::Child,
}

impl Child {
    /// Starts the server and reads its address from its first line of output. Must be called on the
    /// main thread, because the child is killed when the thread that started it ends.
    ///
    /// # Errors
    /// If the server fails to start.
    pub fn start(value_size: u64) -> Result<Self, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([
                "bench",
                "noop-server",
                "--value-size",
                &value_size.to_string(),
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        end_with_parent(&mut command);
        let mut process = command.spawn()?;
        let mut address = String::new();
        if let Some(output) = process.stdout.take() {
            BufReader::new(output).read_line(&mut address)?;
        }
        let child = Self {
            address: address.trim().to_string(),
            process,
        };
        if child.address.is_empty() {
            return Err(Failure::error(
                "the no-op server failed to start: see the previous line",
            ));
        }
        Ok(child)
    }

    /// Returns the server's process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Prints the server's address as the first line on stdout, and serves until the process is killed.
pub fn serve(args: NoopServerArgs) -> Outcome {
    let settings = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .filter(|(name, _)| name.starts_with(ENVIRONMENT_PREFIX));
    let (config, _) = Config::load(None, Vec::from_iter(settings)).map_err(Failure::error)?;
    // Use the same runtime settings as a node.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(strata_server::network_threads(&config))
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        println!("{address}");
        std::io::stdout().flush()?;
        let noop = Noop {
            address: Arc::from(address.as_str()),
            value: vec![VALUE_BYTE; args.value_size as usize].into(),
        };
        let noop = Arc::new(noop);
        let mut handlers = Handlers::new(&config);
        add_handlers!(handlers.unary(&noop),
            rpc::pd::GetMembers => get_members,
            rpc::pd::GetClusterInfo => get_cluster_info,
            rpc::pd::GetStore => get_store,
            rpc::pd::GetAllStores => get_all_stores,
            rpc::pd::GetRegion => get_region,
            rpc::pd::GetPrevRegion => get_prev_region,
            rpc::pd::GetRegionByID => get_region_by_id,
            rpc::pd::ScanRegions => scan_regions,
            rpc::tikv::RawGet => raw_get,
            rpc::tikv::RawPut => raw_put,
        );
        add_handlers!(handlers.streaming(&noop), rpc::tikv::BatchCommands => batch_commands);
        strata_server::serve_port(&config, listener, handlers).await;
        Ok(())
    })
}

struct Noop {
    address: Arc<str>,
    value: Bytes,
}

fn header() -> Option<pdpb::ResponseHeader> {
    Some(pdpb::ResponseHeader {
        cluster_id: 1,
        error: None,
    })
}

/// Returns region number `index`. The regions divide the key space evenly by first byte.
fn region(index: u64) -> metapb::Region {
    let bound = |index: u64| match index {
        0 | REGIONS => Bytes::new(),
        index => vec![(index * 256 / REGIONS) as u8].into(),
    };
    metapb::Region {
        id: index + 2,
        start_key: bound(index),
        end_key: bound(index + 1),
        region_epoch: Some(metapb::RegionEpoch {
            conf_ver: 1,
            version: 1,
        }),
        peers: vec![peer(index)],
        ..Default::default()
    }
}

fn peer(index: u64) -> metapb::Peer {
    metapb::Peer {
        id: index + 100,
        store_id: 1,
        ..Default::default()
    }
}

fn region_index(key: &[u8]) -> u64 {
    (0..REGIONS)
        .rev()
        .find(|index| region(*index).start_key <= key)
        .unwrap_or(0)
}

fn found(index: u64) -> pdpb::GetRegionResponse {
    pdpb::GetRegionResponse {
        header: header(),
        region: Some(region(index)),
        leader: Some(peer(index)),
        ..Default::default()
    }
}

impl Noop {
    fn member(&self) -> pdpb::Member {
        pdpb::Member {
            name: "noop".into(),
            member_id: 1,
            client_urls: vec![format!("http://{}", self.address)],
            ..Default::default()
        }
    }

    fn store(&self) -> metapb::Store {
        metapb::Store {
            id: 1,
            address: self.address.to_string(),
            ..Default::default()
        }
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

fn response<T>(message: T) -> RpcResult<T> {
    Ok(Response::new(message))
}

impl Noop {
    async fn get_cluster_info(
        &self,
        _: Request<pdpb::GetClusterInfoRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetClusterInfoResponse> {
        response(pdpb::GetClusterInfoResponse {
            header: header(),
            ..Default::default()
        })
    }

    async fn get_members(
        &self,
        _: Request<pdpb::GetMembersRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetMembersResponse> {
        response(pdpb::GetMembersResponse {
            header: header(),
            members: vec![self.member()],
            leader: Some(self.member()),
            ..Default::default()
        })
    }

    async fn get_store(
        &self,
        _: Request<pdpb::GetStoreRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetStoreResponse> {
        response(pdpb::GetStoreResponse {
            header: header(),
            store: Some(self.store()),
            ..Default::default()
        })
    }

    async fn get_all_stores(
        &self,
        _: Request<pdpb::GetAllStoresRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetAllStoresResponse> {
        response(pdpb::GetAllStoresResponse {
            header: header(),
            stores: vec![self.store()],
        })
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        response(found(region_index(&request.get_ref().region_key)))
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        response(found(
            region_index(&request.get_ref().region_key).saturating_sub(1),
        ))
    }

    async fn get_region_by_id(
        &self,
        request: Request<pdpb::GetRegionByIdRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let index = request.get_ref().region_id.wrapping_sub(2);
        if index >= REGIONS {
            return response(pdpb::GetRegionResponse {
                header: header(),
                ..Default::default()
            });
        }
        response(found(index))
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
        _: Duration,
    ) -> RpcResult<pdpb::ScanRegionsResponse> {
        let regions = (region_index(&request.get_ref().start_key)..REGIONS)
            .map(|index| pdpb::Region {
                region: Some(region(index)),
                leader: Some(peer(index)),
                ..Default::default()
            })
            .collect();
        response(pdpb::ScanRegionsResponse {
            header: header(),
            regions,
            ..Default::default()
        })
    }

    async fn raw_get(
        &self,
        _: Request<kvrpcpb::RawGetRequest>,
        _: Duration,
    ) -> RpcResult<kvrpcpb::RawGetResponse> {
        response(kvrpcpb::RawGetResponse {
            value: self.value.clone(),
            ..Default::default()
        })
    }

    async fn raw_put(
        &self,
        _: Request<kvrpcpb::RawPutRequest>,
        _: Duration,
    ) -> RpcResult<kvrpcpb::RawPutResponse> {
        response(kvrpcpb::RawPutResponse::default())
    }

    async fn batch_commands(
        &self,
        request: Request<Streaming<BatchCommandsRequest>>,
        _: Duration,
    ) -> RpcResult<BoxStream<BatchCommandsResponse>> {
        let found = kvrpcpb::RawGetResponse {
            value: self.value.clone(),
            ..Default::default()
        };
        let messages = request.into_inner().map(move |message| {
            let message = message?;
            let responses = message.requests.iter().map(|request| {
                let cmd = match request.cmd {
                    Some(Batched::RawGet(_)) => Some(Cmd::RawGet(found.clone())),
                    Some(Batched::RawPut(_)) => Some(Cmd::RawPut(Default::default())),
                    _ => None,
                };
                batch_commands_response::Response { cmd }
            });
            Ok(BatchCommandsResponse {
                responses: responses.collect(),
                request_ids: message.request_ids,
            })
        });
        response(Box::pin(messages))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_cover_every_key_exactly_once() {
        for first in 0..=255u8 {
            let key = [first, 1, 2];
            let holders = (0..REGIONS)
                .filter(|index| {
                    let region = region(*index);
                    region.start_key <= key[..]
                        && (region.end_key.is_empty() || region.end_key > key[..])
                })
                .collect::<Vec<_>>();
            assert_eq!(holders, [region_index(&key)]);
        }
    }
}
