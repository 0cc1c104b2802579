//! StrataKV's own gRPC services. TiKV's are in `tikv` and `pd`.

#[path = "../../../control/src/store/api_v1.rs"]
mod api_v1;
mod bulk;
pub(crate) mod clerk;
pub(crate) mod strata;
