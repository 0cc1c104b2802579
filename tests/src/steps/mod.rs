//! Steps that tests of several tiers or topics share. The functions panic if a step fails.

#![allow(
    missing_docs,
    reason = "most steps are a few lines, which their names describe"
)]

pub mod backup;
pub mod browser;
pub mod clients;
pub mod data_dir;
pub mod direct;
pub mod failed_write;
pub mod flipped_bit;
pub mod full_disk;
pub mod level0;
pub mod log_fetch;
pub mod membership;
pub mod overload;
pub mod regions;
pub mod repair;
pub mod revert;
pub mod snapshot;
pub mod snapshot_transfer;
pub mod upgrade;
