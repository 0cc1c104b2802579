//! The Go and Rust clients.

mod go;
mod raw_calls;
mod tikv_client_raw;
