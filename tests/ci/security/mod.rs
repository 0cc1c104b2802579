//! TLS and access control.

mod access;
mod closed;
mod tls;
mod tokens;
mod visitor;
mod walk;
