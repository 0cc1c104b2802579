//! Carries out the repair of a damaged store. The decisions are made in `strata_control`.
//!
//! Once the cluster has removed the store, the node records the removal and restarts its process.
//! At startup, the node moves the damaged files aside and joins the cluster as a new store. Because
//! every repair includes a restart, recovery from a crash at any point runs the same code as a
//! normal repair.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use slog::{Logger, info, warn};
use strata_control::membership::check_not_running;
use strata_control::{Control, DamagedStore};
use strata_proto::stratapb::{RebuildRecord, StoreIdent};
use strata_storage::members::{read_addresses, read_ident, write_addresses};
use strata_storage::rebuild::{
    DamagedDir, begin_rebuild, can_set_aside, damaged_copy, delete_damaged_copy, has_store,
    resume_rebuild,
};
use tokio::task::spawn_blocking;

use super::join::GrpcDialer;
use super::open::{expected_identity, refused};
use strata_server::{DiskSpace, NodeError, NodeOptions};

/// Pause after the members' addresses could not be recorded.
const RECORD_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Information that earlier repairs have left in the data directory.
#[derive(Default)]
pub(super) struct Rebuilt {
    /// The hash of the cluster token. It is recorded because the command line may omit the token
    /// after the first start.
    pub(super) token_hash: Option<u64>,
    /// The IDs of the damaged stores whose files have not been deleted yet.
    pub(super) copies: Vec<u64>,
}

/// Continues a repair, if one is in progress. If the command line names a store that was replaced,
/// this function adjusts `options` so that the replacement store starts instead. The call blocks.
pub(super) fn resume(options: &mut NodeOptions) -> Result<Rebuilt, NodeError> {
    let path = options.data_dir.clone();
    let Some(record) = resume_rebuild(&path).map_err(refused)? else {
        return Ok(Rebuilt::default());
    };
    let RebuildRecord {
        mut store_ids,
        ident,
        addresses,
        ..
    } = record;
    let ident = ident.unwrap_or_default();
    if store_ids.contains(&options.id) {
        options.id = 0;
    }
    let is_new = !has_store(&path);
    if is_new {
        let checked = expected_identity(options).check(&path, &ident);
        checked.map_err(refused)?;
    }
    store_ids.retain(|id| damaged_copy(&path, *id).exists());
    // Use the recorded addresses only during the repair. After the repair, the new store has its
    // own store list, and the recorded addresses may be outdated.
    if is_new || !store_ids.is_empty() {
        options.peers.extend(addresses);
        options.join = options.seeds();
    }
    Ok(Rebuilt {
        token_hash: Some(ident.cluster_token_hash),
        copies: store_ids,
    })
}

/// Keeps the members' addresses recorded outside the engines, for [`replace_unopened`].
pub(super) async fn record_addresses(control: Arc<Control>, path: PathBuf, logger: Logger) {
    let cluster = control.cluster();
    loop {
        let (known, path) = (cluster.client_addresses(), path.clone());
        let addresses = known.clone();
        if let Ok(Err(error)) = spawn_blocking(move || write_addresses(&path, addresses)).await {
            warn!(logger, "cannot record the addresses of the other nodes"; "reason" => %error);
            tokio::time::sleep(RECORD_RETRY_PAUSE).await;
        } else {
            cluster
                .wait_until(|cluster| cluster.client_addresses() != known)
                .await;
        }
    }
}

/// Asks the cluster to remove a store that cannot be opened because of `damage`. The returned error
/// tells the node whether to restart or to exit.
pub(super) async fn replace_unopened(
    options: &NodeOptions,
    dialer: &GrpcDialer,
    damage: &str,
    logger: &Logger,
) -> NodeError {
    let path = &options.data_dir;
    let (mut others, mut recorded) = (options.seeds(), read_addresses(path));
    let former = read_ident(path).and_then(|own| recorded.remove(&own.store_id));
    // A directory at a new address may be a copy, whose recorded addresses lead to the original's cluster.
    let has_moved = former
        .as_ref()
        .is_some_and(|former| former != options.advertised());
    recorded.retain(|_, address| {
        !has_moved && address != options.advertised() && !others.contains(address)
    });
    others.extend(recorded.into_values());
    let unrepaired = |reason| {
        NodeError::Refused(format!(
            "{damage}. The node cannot rebuild its data: {reason}"
        ))
    };
    if others.is_empty() {
        return unrepaired("its command line lists no other nodes".to_owned());
    }
    // Nothing else runs yet, so these calls may block.
    let dir = match DamagedDir::lock(path, &expected_identity(options)) {
        Ok(dir) => dir,
        Err(error) => return unrepaired(error.to_string()),
    };
    if let Some(former) = &former {
        let time = options.config.transport.handshake_time;
        let checked = check_not_running(dialer, &dir.ident, (former, options.advertised()), time);
        if let Err(reason) = checked.await {
            return unrepaired(reason);
        }
    }
    warn!(logger, "the store is damaged, and cannot be opened"; "reason" => damage);
    let disk = DiskSpace::new(path);
    disk.refresh();
    // Only an updated --initial-cluster tells a node that has moved from a copy.
    let listed = options.initial_cluster.get(&dir.ident.store_id);
    let is_declared = has_moved && listed.is_some_and(|listed| listed == options.advertised());
    let store = DamagedStore {
        ident: &dir.ident,
        others: &others,
        usage: disk.usage(),
        reserve_bytes: options.config.store.reserve_space.0,
        can_set_aside: can_set_aside(path),
        damage,
        checked_address: (!is_declared).then(|| options.advertised()),
    };
    match store.await_removal(dialer, logger).await {
        Ok(()) => begin(path, &dir.ident, others, logger),
        Err(reason) => unrepaired(reason),
    }
}

/// Waits until the running store is found to be damaged and the cluster has removed it. The
/// returned error tells the node whether to restart or to exit.
pub(super) async fn replace_running(
    control: &Control,
    dialer: GrpcDialer,
    path: &Path,
    logger: &Logger,
) -> NodeError {
    control.await_damage().await;
    let dir = path.to_owned();
    let is_movable = spawn_blocking(move || can_set_aside(&dir)).await;
    let removed = control.await_removal(&dialer, is_movable.unwrap_or(false));
    let others = removed.await;
    // This call blocks, which is harmless because the store has already left the cluster.
    begin(path, control.cluster().ident(), others, logger)
}

fn begin(path: &Path, ident: &StoreIdent, others: Vec<String>, logger: &Logger) -> NodeError {
    warn!(logger, "the cluster has removed the damaged store: restarting to join as a new one";
        "copy" => %damaged_copy(path, ident.store_id).display());
    begin_rebuild(path, ident, others).map_or_else(refused, |()| NodeError::Restart)
}

/// Deletes the files of each damaged store after that store's replicas have been rebuilt.
pub(super) async fn delete_copies(
    control: Arc<Control>,
    path: PathBuf,
    copies: Vec<u64>,
    logger: Logger,
) {
    for id in copies {
        control.await_rebuilt(id).await;
        let path = path.clone();
        let deleted = spawn_blocking(move || delete_damaged_copy(&path, id)).await;
        match deleted.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => {
                info!(logger, "the repair is complete: deleted the damaged copy"; "damaged" => id)
            }
            // The deletion is retried at the next startup.
            Err(error) => warn!(logger, "cannot delete the damaged copy"; "reason" => %error),
        }
    }
}
