//! The Go and Rust clients.

mod go;
mod raw_calls;
mod stale_scans;
mod tikv_client_raw;
