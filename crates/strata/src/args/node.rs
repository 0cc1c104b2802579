//! Arguments of `strata node` and `strata init`.

use super::{REGIONS_RANGE, replicas};
use clap::Args;
use std::path::PathBuf;
use strata_proto::metapb::StoreLabel;

fn label(word: &str) -> Result<StoreLabel, String> {
    let (key, value) = word
        .split_once('=')
        .ok_or("expected zone=NAME or host=NAME")?;
    Ok(StoreLabel {
        key: key.into(),
        value: value.into(),
    })
}

/// Parses an entry of `--initial-cluster`.
pub fn member(word: &str) -> Result<(u64, String), String> {
    let (id, address) = word.split_once('=').ok_or("expected ID=HOST:PORT")?;
    match id.trim().parse::<u64>() {
        Ok(id) if id > 0 => Ok((id, address.trim().to_string())),
        _ => Err(format!("{id:?} is not a valid ID: expected ID=HOST:PORT")),
    }
}

fn voucher(word: &str) -> Result<String, &'static str> {
    let directory = word
        .split_once('@')
        .and_then(|(directory, _)| directory.split_once(':'));
    (directory
        .filter(|(_, incarnation)| incarnation.len() == 16)
        .map(|_| word.to_owned()))
    .ok_or("expected ID:INCARNATION@ADDRESS, as the refusal prints it")
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata node --config node1/strata.toml      with a directory from `strata init`
  strata node --id 1 --addr 127.0.0.1:2379 --data-dir /data/1 \\
      --initial-cluster 1=127.0.0.1:2379,2=127.0.0.1:2380,3=127.0.0.1:2381
  strata node --id 1 --addr 0.0.0.0:2379 --advertise-addr node1.example:2379 --data-dir /data/1 \\
      --initial-cluster 1=node1.example:2379 --insecure
  strata node --join 127.0.0.1:2379,127.0.0.1:2380 --addr 127.0.0.1:2382 --data-dir /data/4")]
pub struct NodeArgs {
    /// Store ID, unique within the cluster. With --join, the cluster assigns one by default.
    #[arg(long, required_unless_present_any = ["join", "config"], value_parser = clap::value_parser!(u64).range(1..))]
    pub id: Option<u64>,
    /// Address to listen on for both gRPC and HTTP.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "config")]
    pub addr: Option<String>,
    /// Data directory.
    #[arg(long, required_unless_present = "config")]
    pub data_dir: Option<PathBuf>,
    /// Nodes that bootstrap the cluster, including this one.
    #[arg(long, value_name = "1=HOST:PORT,...", value_delimiter = ',', required_unless_present_any = ["join", "config"], value_parser = member)]
    pub initial_cluster: Vec<(u64, String)>,
    /// Addresses of nodes in the running cluster that this node joins. Restart the node with the
    /// same command.
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with = "initial_cluster"
    )]
    pub join: Vec<String>,
    /// More addresses at which other nodes may listen. `strata up` lists the joined nodes here.
    #[arg(long, hide = true, value_delimiter = ',')]
    pub peers: Vec<String>,
    /// Accept this store as a member, although no other member confirms it. Copy the value from the
    /// refusal `no member confirms store N`.
    #[arg(long, value_name = "ID:INCARNATION@ADDRESS", value_delimiter = ',', value_parser = voucher)]
    pub vouch: Vec<String>,
    /// Location of the node. The replicas of a region are placed in different zones if possible,
    /// and otherwise on different hosts.
    #[arg(long, value_name = "zone=NAME,host=NAME", value_delimiter = ',', value_parser = label)]
    pub labels: Vec<StoreLabel>,
    /// Token that distinguishes clusters with the same initial nodes (default: `strata`).
    #[arg(long)]
    pub cluster_token: Option<String>,
    /// Number of regions in a new cluster, 6 to 10000 (default: 6).
    #[arg(long, value_parser = clap::value_parser!(u64).range(REGIONS_RANGE))]
    pub regions: Option<u64>,
    /// Replicas per region: 1, 3 or 5 (default: 3, or 1 with fewer than three nodes).
    #[arg(long, value_parser = replicas)]
    pub replicas: Option<u64>,
    /// Address advertised to clients and other nodes (default: --addr).
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_addr: Option<String>,
    /// TOML configuration file; STRATA_SECTION_KEY environment variables override it.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Create the cluster without access control, and even without TLS beyond loopback. Anyone who
    /// can connect then has full access.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_name = "BOOL")]
    pub insecure: Option<bool>,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata init cluster --nodes node1.example:2379,node2.example:2379,node3.example:2379

DIR gets a directory for each node, `admin` for the administrator, and `ca` for `strata cert --dir`.
The cluster uses TLS, enforces grants and serves the HTTP API.")]
pub struct InitArgs {
    /// Directory to create.
    pub dir: PathBuf,
    /// The addresses at which clients and other nodes reach each node.
    #[arg(
        long,
        required = true,
        value_name = "HOST:PORT,...",
        value_delimiter = ','
    )]
    pub nodes: Vec<String>,
    /// Further names or IP addresses for the certificates of all nodes, such as a load balancer's.
    #[arg(long, value_delimiter = ',')]
    pub host: Vec<String>,
}
