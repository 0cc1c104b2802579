//! Steps for the tests of TiKV's clients.

pub mod frozen_node;
pub mod go;
pub mod go_txn;
pub mod transfer;
pub mod txn_cluster;
pub mod txn_program;
pub mod txn_steps;
