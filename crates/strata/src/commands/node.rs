//! `strata node`: runs one storage node in the foreground until SIGTERM or Ctrl-C.

use crate::args::{Global, NodeArgs, member};
use crate::exit::{Context, Failure, Outcome};
use crate::signals::{Hangup, Stop};
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use strata_server::config::Switch;
use strata_server::{NodeError, NodeOptions, network_threads};

/// Runs the node.
pub fn run(global: &Global, args: NodeArgs) -> Outcome {
    // Read the path now: Linux appends " (deleted)" to it once the binary has been replaced.
    let binary = std::env::current_exe().ok();
    let options = options(global, args)?;
    options.check().map_err(failure)?;
    let limit = options.config.server.memory_limit.0;
    let limit = (limit > 0)
        .then_some(limit)
        .or_else(strata_server::memory_limit);
    strata_allocator::fit(limit.unwrap_or(u64::MAX));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(network_threads(&options.config))
        // Unlike the start hook, this does not run on the threads for blocking work.
        .on_thread_unpark(strata_storage::mark_shared_thread)
        .enable_all()
        .build()
        .context("cannot start the node's threads")?;
    runtime.block_on(async {
        let mut stop = Stop::new(Hangup::StopsInTerminal)?;
        match strata_node::run(options, async move { stop.wait().await }).await {
            Err(NodeError::Restart) => Err(restart(binary)),
            ended => ended.map_err(failure),
        }
    })
}

/// Restarts the node by re-executing the same command line in this process, so that no supervisor
/// is needed. Returns only if the `exec` fails.
fn restart(binary: Option<PathBuf>) -> Failure {
    // The binary may have been replaced or removed since the process started. Execute the file that
    // is currently at the binary's path. If no file is there, execute the image of the running
    // process.
    let path = binary.filter(|path| path.exists());
    let mut command = Command::new(path.unwrap_or_else(|| "/proc/self/exe".into()));
    let mut args = std::env::args_os();
    let error = command
        .arg0(args.next().unwrap_or_default())
        .args(args)
        .exec();
    Failure::error(format!("{} ({error})", NodeError::Restart))
}

fn failure(error: NodeError) -> Failure {
    match error {
        NodeError::Usage(line) => Failure::CommandLine(line),
        other => Failure::Error(other.to_string()),
    }
}

/// Combines the flags with the section `node` of the settings, which they override.
fn options(global: &Global, mut args: NodeArgs) -> Result<NodeOptions, Failure> {
    let (mut config, config_warnings) = super::config::load(global, args.config.as_deref())?;
    if let Some(insecure) = args.insecure {
        config.security.insecure = if insecure { Switch::On } else { Switch::Off };
    }
    let file = &config.node;
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let missing = |name: &str| {
        Failure::CommandLine(format!("specify --{name}, or set node.{name} in --config"))
    };
    // With another address, the file may be another node's.
    let advertise_addr = given(&file.advertise_addr).filter(|_| args.addr.is_none());
    let addr = args.addr.or(given(&file.addr));
    let data_dir = args.data_dir.or(given(&file.data_dir).map(PathBuf::from));
    if args.join.is_empty() {
        let id = args.id.or(Some(file.id).filter(|id| *id > 0));
        args.id = Some(id.ok_or_else(|| missing("id"))?);
    }
    if args.join.is_empty() && args.initial_cluster.is_empty() {
        let members = given(&file.initial_cluster).ok_or_else(|| missing("initial-cluster"))?;
        args.initial_cluster = (members.split(',').map(member).collect::<Result<_, _>>())
            .map_err(|reason| Failure::CommandLine(format!("node.initial-cluster: {reason}")))?;
    }
    let mut initial_cluster = BTreeMap::new();
    for (id, address) in args.initial_cluster {
        if initial_cluster.insert(id, address).is_some() {
            return Err(Failure::CommandLine(format!(
                "--initial-cluster lists store {id} twice: IDs must be unique"
            )));
        }
    }
    let count = |value: Option<u64>| value.map(|value| u32::try_from(value).unwrap_or(u32::MAX));
    Ok(NodeOptions {
        id: args.id.unwrap_or(0),
        join: args.join,
        peers: args.peers,
        vouch: args.vouch,
        labels: args.labels,
        addr: addr.ok_or_else(|| missing("addr"))?,
        advertise_addr: args.advertise_addr.or(advertise_addr),
        data_dir: data_dir.ok_or_else(|| missing("data-dir"))?,
        initial_cluster,
        cluster_token: args.cluster_token,
        regions: count(args.regions),
        replicas: count(args.replicas),
        config,
        config_warnings,
        config_file: args.config,
        build: crate::build_info::version().to_owned(),
    })
}
