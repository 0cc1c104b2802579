//! Calls of TiKV's service for another store, which their client cannot reach itself.
//!
//! The header `tikv-forwarded-host` names the store. The call is forwarded without decoding message or
//! response, and without the header, so that it makes only one hop. Only stores of the cluster can be
//! named.

use std::sync::Arc;

use futures::future::poll_fn;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

use crate::cluster::Cluster;

static FORWARDED_HOST: http::HeaderName = http::HeaderName::from_static("tikv-forwarded-host");

/// Where a call is served.
pub(crate) enum Place {
    Here,
    At(Channel),
    /// The header names no store of the cluster.
    Nowhere(Status),
}

/// Finds the store that a call is for.
#[derive(Clone)]
pub(crate) struct ForwardedHosts {
    cluster: Arc<Cluster>,
}

impl ForwardedHosts {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        ForwardedHosts { cluster }
    }

    /// Takes the header off and says where the call goes.
    pub(crate) fn place(&self, headers: &mut http::HeaderMap) -> Place {
        let Some(host) = headers.remove(&FORWARDED_HOST) else {
            return Place::Here;
        };
        let store_id = host
            .to_str()
            .ok()
            .and_then(|host| self.cluster.store_at(host));
        if store_id == Some(self.cluster.store_id) {
            return Place::Here;
        }
        match store_id.and_then(|id| self.cluster.channel_for_clients(id)) {
            Some(channel) => Place::At(channel),
            // What TiKV answers where it cannot connect: the client looks for another way.
            None => Place::Nowhere(Status::unavailable(
                "tikv-forwarded-host is not a store of this cluster",
            )),
        }
    }
}

/// Passes a call on and its answer back.
pub(crate) async fn pass_on(
    mut channel: Channel,
    request: http::Request<Body>,
) -> http::Response<Body> {
    let answered = async {
        poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(request).await
    };
    answered
        .await
        .unwrap_or_else(|error| Status::from_error(Box::new(error)).into_http())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::Config;

    #[tokio::test]
    async fn bad_input_forwarded_host_that_is_no_member_is_refused() {
        let addresses = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        let cluster = Cluster::new(9, 1, 7, 0, addresses, &Config::default());
        let hosts = ForwardedHosts::new(Arc::new(cluster));
        let place = |host: Option<&[u8]>| {
            let mut headers = http::HeaderMap::new();
            if let Some(host) = host {
                let host = http::HeaderValue::from_bytes(host).unwrap();
                headers.insert(&FORWARDED_HOST, host);
            }
            let place = hosts.place(&mut headers);
            assert!(headers.is_empty(), "the next node must not pass it on");
            place
        };
        assert!(matches!(place(None), Place::Here));
        assert!(matches!(place(Some(b"a:1")), Place::Here));
        assert!(matches!(place(Some(b"b:1")), Place::At(_)));
        assert!(matches!(place(Some(b"http://b:1")), Place::At(_)));
        for stranger in [&b"c:1"[..], b"b", b"", b"b:1,c:1", b"\xff"] {
            let Place::Nowhere(refusal) = place(Some(stranger)) else {
                panic!("{stranger:?} is no member");
            };
            assert_eq!(refusal.code(), tonic::Code::Unavailable);
        }
    }
}
