//! Backups beside copied clusters, abandoned locks, damaged files and S3, and the drill.

mod abandoned;
mod copies;
mod damage;
mod drill;
mod forks;
mod merges;
mod old_versions;
mod storage;

use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use serde_json::Value;
use strata_client::txn::ApiVersion;
use strata_client::{RawClient, Scan, TxnClient};
use strata_proto::stratapb::RawSpace;
use strata_tests::steps::backup::*;
use strata_tests::{Cluster, ClusterOptions, Finished, Running, eventually, strata};

use strata_tests::steps::snapshot::random_bytes;
