//! Forwards TiKV calls to a store that the client cannot reach directly.
//!
//! The `tikv-forwarded-host` header names the store, which must belong to the cluster. The call is
//! forwarded without decoding the request or response. The header is removed, so that a call makes
//! only one hop.

use futures::future::poll_fn;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use crate::connections::Connections;
use crate::security::FORWARDED_HOST;

/// Where a call is served.
pub(crate) enum Destination {
    Here,
    At(Channel),
    /// The header does not name a store of this cluster.
    Unknown(Status),
}

/// Removes the forwarding header, and returns where the call must be served.
pub(crate) fn destination(connections: &Connections, headers: &mut http::HeaderMap) -> Destination {
    let Some(host) = headers.remove(&FORWARDED_HOST) else {
        return Destination::Here;
    };
    let store_id = host
        .to_str()
        .ok()
        .and_then(|host| connections.cluster.store_at(host));
    if store_id == Some(connections.cluster.store_id) {
        return Destination::Here;
    }
    match store_id.and_then(|id| connections.channel_for_clients(id)) {
        Some(channel) => Destination::At(channel),
        // Return `Unavailable`, as TiKV does if it cannot connect. The client then tries
        // another route.
        None => Destination::Unknown(Status::unavailable(
            "tikv-forwarded-host is not a store of this cluster, or is not connected",
        )),
    }
}

/// Forwards a call and returns its response.
pub async fn forward(mut channel: Channel, request: http::Request<Body>) -> http::Response<Body> {
    let response = async {
        poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(request).await
    };
    response
        .await
        .unwrap_or_else(|error| Status::from_error(Box::new(error)).into_http())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::Config;

    #[tokio::test]
    async fn bad_input_forwarded_host_outside_the_cluster_is_refused() {
        let addresses = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        let [own, other] =
            [1, 2].map(|id| Connections::in_memory(id, addresses.clone(), &Config::default()));

        let destination = |host: Option<&[u8]>| {
            let mut headers = http::HeaderMap::new();
            if let Some(host) = host {
                let host = http::HeaderValue::from_bytes(host).unwrap();
                headers.insert(&FORWARDED_HOST, host);
            }
            let destination = destination(&own, &mut headers);
            assert!(
                headers.is_empty(),
                "the next node must not forward the call"
            );
            destination
        };
        assert!(matches!(destination(None), Destination::Here));
        assert!(matches!(destination(Some(b"a:1")), Destination::Here));
        let before_handshake = destination(Some(b"b:1"));
        assert!(matches!(before_handshake, Destination::Unknown(_)));
        own.cluster.on_hello(&other.cluster.hello(1, 0), &[], 0);
        assert!(matches!(destination(Some(b"b:1")), Destination::At(_)));
        assert!(matches!(
            destination(Some(b"http://b:1")),
            Destination::At(_)
        ));
        for unknown_host in [&b"c:1"[..], b"b", b"", b"b:1,c:1", b"\xff"] {
            let Destination::Unknown(refusal) = destination(Some(unknown_host)) else {
                panic!("{unknown_host:?} is not a member");
            };
            assert_eq!(refusal.code(), tonic::Code::Unavailable);
        }
    }
}
