//! Sends data commands to the leaders of regions, for a change of a keyspace or a forwarded scan.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_control::RegionLeaders;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_txn::{Request as Command, Response as Output};
use tonic::Request;

use super::TikvService;
use crate::connections::root_cause;
use crate::rpc::deadline::request_time;
use crate::security::Caller;

/// Sends commands on behalf of a caller. Other stores see this node as their sender, so the caller must
/// not be limited by grants.
pub(crate) struct Leaders<'a> {
    pub(crate) tikv: &'a TikvService,
    pub(crate) caller: Arc<Caller>,
}

impl RegionLeaders for Leaders<'_> {
    fn send(
        &self,
        store_id: u64,
        command: Command,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Output, String>> {
        Box::pin(async move {
            // Call this store directly instead of over the network, because a node may be unable to
            // reach its own advertised address.
            let channel = match store_id == self.tikv.store_id {
                true => None,
                false => Some(
                    (self.tikv.connections.channel(store_id)).ok_or("its address is unknown")?,
                ),
            };
            let mut request = Request::new(());
            request.set_timeout(timeout);
            request.extensions_mut().insert(self.caller.clone());
            let time = request_time(request.metadata(), &self.tikv.config);
            macro_rules! output {
                ($command:ident, $call:expr) => {
                    $call.await.map(|response| response.map(Output::$command))
                };
            }
            let response = match (command, channel.map(TikvClient::new)) {
                (Command::RawScan(scan), None) => {
                    output!(RawScan, self.tikv.unary(request.map(|()| scan), time))
                }
                (Command::RawScan(scan), Some(mut client)) => {
                    output!(RawScan, client.raw_scan(request.map(|()| scan)))
                }
                (Command::RawDeleteRange(range), None) => output!(
                    RawDeleteRange,
                    self.tikv.unary(request.map(|()| range), time)
                ),
                (Command::RawDeleteRange(range), Some(mut client)) => output!(
                    RawDeleteRange,
                    client.raw_delete_range(request.map(|()| range))
                ),
                (command @ Command::DeleteRange(_), None) => {
                    self.tikv.unary_command(&self.caller, command, time).await
                }
                (Command::DeleteRange(range), Some(mut client)) => {
                    output!(DeleteRange, client.kv_delete_range(request.map(|()| range)))
                }
                (other, _) => unreachable!("no caller sends {other:?}"),
            };
            Ok(response.map_err(|status| root_cause(&status))?.into_inner())
        })
    }
}
