//! Some keyspace changes require data commands. This module sends those commands to the leaders of
//! the affected regions.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_control::RegionLeaders;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::tikvpb::tikv_server::Tikv;
use strata_txn::{Request as Command, Response as Output};
use tonic::Request;

use crate::connections::{Connections, root_cause};
use crate::security::Caller;
use crate::tikv::TikvService;

/// Sends commands to region leaders on behalf of the administrator who requested the change.
pub(super) struct Leaders<'a> {
    pub(super) tikv: &'a TikvService,
    pub(super) connections: &'a Connections,
    pub(super) caller: Arc<Caller>,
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
                false => {
                    Some((self.connections.channel(store_id)).ok_or("its address is unknown")?)
                }
            };
            macro_rules! send {
                ($($command:ident => $call:ident,)*) => {
                    match command {
                        $(Command::$command(message) => {
                            let mut request = Request::new(message);
                            request.set_timeout(timeout);
                            let response = match channel {
                                Some(channel) => TikvClient::new(channel).$call(request).await,
                                None => {
                                    request.extensions_mut().insert(self.caller.clone());
                                    self.tikv.$call(request).await
                                }
                            };
                            let response = response.map_err(|status| root_cause(&status))?;
                            Ok(Output::$command(response.into_inner()))
                        })*
                        other => unreachable!("a change of a keyspace does not send {other:?}"),
                    }
                };
            }
            send! {
                RawScan => raw_scan,
                RawDeleteRange => raw_delete_range,
                DeleteRange => kv_delete_range,
            }
        })
    }
}
