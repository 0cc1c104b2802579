//! TiKV's Go, Java, Python and Rust clients.

mod go;
mod java;
mod python;
mod tikv_client_txn;
