//! Backups, restores and salvages, as `docs/backup.md` describes them.
//!
//! To block a command at a known point, a test stops reading the command's output or writing its
//! input.

mod abandoned;
mod bad_input;
mod create;
mod dates;
mod erasures;
mod follow;
mod history;
mod keyspaces;
mod locks;
mod new_name;
mod output;
mod restore;
mod resumed_undo;
mod salvage;
mod undo;
mod undo_command;

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use serde_json::Value;
use strata_client::txn::ApiVersion;
use strata_client::{RawClient, Scan, TxnClient};
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{RawSpace, ScopedRestore, StoredPair, UpdateRestores};
use strata_tests::steps::backup::*;
use strata_tests::{Cluster, ClusterOptions, Finished, NodeClocks, Running, eventually, strata};

use strata_tests::steps::snapshot::random_bytes;

/// Reads or changes region 1's restore markers directly, for example to imitate what an earlier
/// release would have left. Returns all markers.
async fn update_marker(
    client: &RawClient,
    action: Action,
    restore: &ScopedRestore,
) -> Vec<ScopedRestore> {
    let update = UpdateRestores {
        action: action.into(),
        restore: Some(restore.clone()),
    };
    client.admin().update_restores(update).await.unwrap()
}

async fn markers(client: &RawClient) -> Vec<ScopedRestore> {
    update_marker(client, Action::Read, &ScopedRestore::default()).await
}

/// Starts a node whose clock is this many seconds ahead.
async fn node_with_clock(offset: i64) -> (Cluster, NodeClocks) {
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    });
    let mut clocks = NodeClocks::create(&cluster.spec(1).dir.with_extension("clocks"));
    cluster.spec_mut(1).environment.extend(clocks.environment());
    clocks.set_wall_offset(offset);
    cluster.start_all();
    cluster.wait_ready().await;
    (cluster, clocks)
}
