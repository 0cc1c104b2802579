//! Serves a request with a token as one of the token's holder, for as long as the token is valid.
//!
//! Other requests on the same connection are unaffected, because they may have other tokens.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use futures::{FutureExt, StreamExt};
use http_body_util::Either;
use strata_access::{Denied, TokenHash};
use strata_proto::rpc::Cost;
use tonic::codegen::http::{Method, Request};

use super::api_hook::{ApiHook, ApiRefusal, is_api};
use super::routing::{PortServices, Responding, ready};
use crate::security::{Access, Caller, token};

impl PortServices {
    pub(super) fn token_request(&self, token: TokenHash, request: Request<Body>) -> Responding {
        let Some(connection) = self.caller.clone() else {
            return self.dispatch(request);
        };
        let path = request.uri().path();
        let api = self.api.clone().filter(|_| is_api(path));
        let is_restricted = self.access != Access::All;
        let holder = match self.is_private(&connection) {
            true => connection.holder_of(&token, is_restricted),
            false => Err(token::EXPOSED),
        };
        let holder = match holder {
            Ok(holder) => holder,
            Err(reason) => {
                // A path of the API has a key, which is not for the log.
                connection.refuse("a token", &Denied(reason.to_owned()));
                return (self.meet_stranger(&request))
                    .unwrap_or_else(|| refuse(api, reason, false));
            }
        };
        let services = self.acting_for(holder);
        services.claim_slot(Cost::Small);
        let may_write = !matches!(*request.method(), Method::GET | Method::HEAD);
        let responding = services.dispatch(request);
        let mut lost = connection.lose_token(token, is_restricted).boxed();
        Box::pin(async move {
            let Ok(response) = tokio::select! {
                biased;
                response = responding => response,
                reason = &mut lost => return refuse(api, reason, may_write).await,
            };
            Ok(response.map(|body| match body {
                // Only a watch has no known length.
                Either::Right(events) if events.size_hint().exact().is_none() => Either::Right(
                    Body::from_stream(events.into_data_stream().take_until(lost)),
                ),
                body => body,
            }))
        })
    }

    /// Returns whether the connection uses TLS or stays on this machine.
    fn is_private(&self, connection: &Caller) -> bool {
        self.is_identified
            || self.access == Access::Pages
            || connection.address.ip().to_canonical().is_loopback()
    }

    fn acting_for(&self, holder: Arc<Caller>) -> PortServices {
        PortServices {
            access: Access::All,
            is_identified: true,
            caller: Some(holder),
            ..self.clone()
        }
    }
}

/// Refuses a token in the format of the API, or else in that of the pages.
fn refuse(api: Option<ApiHook>, reason: &'static str, may_have_written: bool) -> Responding {
    let Some(api) = api else {
        return ready(token::refusal(reason));
    };
    let refusal = match may_have_written {
        true => ApiRefusal::Interrupted(reason),
        false => ApiRefusal::Token(reason),
    };
    let response = api(Err(refusal), Request::default());
    Box::pin(async move { Ok(response.await.map(Either::Right)) })
}
