//! Infrastructure shared by all services: the node's port, deadlines, memory budgets, forwarding,
//! and calls to the store.

pub(crate) mod api_hook;
mod connection_log;
pub(crate) mod deadline;
pub(crate) mod forwarded_host;
pub(crate) mod forwarding;
pub(crate) mod handlers;
mod hangup;
mod holder;
pub(crate) mod listener;
pub(crate) mod offload;
pub(crate) mod request_body;
pub(crate) mod request_memory;
pub(crate) mod response_memory;
pub(crate) mod routing;
pub(crate) mod slots;
pub(crate) mod store_call;
mod unread;
pub(crate) mod wire;
