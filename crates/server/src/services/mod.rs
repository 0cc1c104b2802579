//! StrataKV's own gRPC services. TiKV's are in `raw` and `pd`.

pub(crate) mod clerk;
pub(crate) mod strata;
