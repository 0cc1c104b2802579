//! Backups, restores and salvages, as `docs/backup.md` describes them.
//!
//! To block a command at a known point, a test stops reading the command's output or writing its
//! input.

mod bad_input;
mod create;
mod erasures;
mod follow;
mod keyspaces;
mod output;
mod restore;
mod salvage;
mod undo;
mod undo_command;

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use serde_json::Value;
use strata_client::txn::ApiVersion;
use strata_client::{RawClient, Scan, TxnClient};
use strata_proto::stratapb::{RawSpace, StoredPair};
use strata_tests::steps::backup::*;
use strata_tests::{Cluster, ClusterOptions, Finished, Running, eventually, strata};

use strata_tests::steps::snapshot::random_bytes;
