//! Drives the transaction test programs of the Go, Java and Python clients. All three programs
//! print the same status lines, so they share this driver.

use crate::steps::clients::txn_cluster;
use crate::{ClientProgram, Cluster};

/// Starts a cluster, and checks that a test program's `calls` subcommand succeeds against it.
pub async fn check_calls(start: impl FnOnce(&Cluster) -> ClientProgram) {
    let cluster = txn_cluster::for_calls().await;
    let mut calls = start(&cluster);
    calls.wait_for_line("all transactions are correct").await;
    calls.succeeded().await;
}

/// Starts a cluster, and checks that the `bank` subcommand of each test program succeeds while
/// regions split and a node restarts.
pub async fn check_banks<const N: usize>(start: impl FnOnce(&Cluster) -> [ClientProgram; N]) {
    let mut cluster = txn_cluster::for_bank().await;
    let mut banks = start(&cluster);
    for bank in &mut banks {
        bank.wait_for_line("progress").await;
    }
    let progress = async || {
        for bank in &mut banks {
            bank.write_line("progress");
        }
        for bank in &mut banks {
            bank.wait_for_line("progress").await;
        }
    };
    txn_cluster::disturb(&mut cluster, progress).await;
    for mut bank in banks {
        bank.write_line("stop");
        bank.wait_for_line("the total is unchanged").await;
        bank.succeeded().await;
    }
}
