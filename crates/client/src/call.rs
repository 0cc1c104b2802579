//! One request to one store, as `attempt` hands it to the code that sends it.

use crate::Connection;
use crate::environment::Environment;
use std::sync::Arc;
use std::time::Duration;
use strata_proto::kvrpcpb;
use strata_proto::tikvpb::tikv_client::TikvClient;

/// How long the client waits beyond a request's `grpc-timeout`, so that the store's own timeout
/// error can arrive.
pub(crate) const GRACE: Duration = Duration::from_millis(250);

/// The destination, context and timeout of one request.
pub(crate) struct Call {
    /// Makes the calls that the simulator supports.
    pub(crate) environment: Environment,
    /// The store's address, as `HOST:PORT`.
    pub(crate) address: Arc<str>,
    /// Client for the store's TiKV service.
    pub(crate) client: TikvClient<Connection>,
    /// The underlying connection, for StrataKV's own services.
    pub(crate) connection: Connection,
    /// The request's context, which identifies the region, its epoch and the peer.
    pub(crate) context: kvrpcpb::Context,
    /// Timeout to send with the request.
    pub(crate) time: Duration,
}
