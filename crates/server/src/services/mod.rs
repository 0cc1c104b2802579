//! StrataKV's own gRPC services. TiKV's are in `tikv` and `pd`.

pub(crate) mod clerk;
pub(crate) mod health;
pub(crate) mod stores;
pub(crate) mod tools;
