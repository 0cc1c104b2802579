//! StrataKV's own gRPC services. TiKV's, and those that are served like them, are in `tikv` and `pd`.

pub(crate) mod health;
pub(crate) mod stores;
pub(crate) mod tools;
