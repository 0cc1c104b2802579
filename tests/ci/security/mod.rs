//! TLS and access control.

mod access;
mod tls;
