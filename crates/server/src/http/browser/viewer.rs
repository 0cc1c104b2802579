//! Reads from the HTTP API on behalf of a page's viewer.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::header::{HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::place::{Place, query};
use crate::rpc::data_api::{ApiRequest, DataApi};

/// Maximum size of a JSON response that the key browser accepts from the HTTP API. Parsing copies
/// the response, so the limit bounds the memory that a page needs.
const JSON_BYTES_MAX: usize = 4 << 20;

/// The error that the key browser shows instead of a page, or of a part of one.
#[derive(Deserialize)]
pub(super) struct Problem {
    #[serde(skip)]
    pub(super) status: StatusCode,
    /// The HTTP API's error code, such as `not-found`. Empty if the error comes from the key
    /// browser itself.
    pub(super) code: String,
    pub(super) detail: String,
}

impl Problem {
    pub(super) fn new(status: StatusCode, detail: impl ToString) -> Self {
        Self {
            status,
            code: String::new(),
            detail: detail.to_string(),
        }
    }
}

/// A key or a value in the API's JSON.
#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Data {
    Text(String),
    Binary { hex: String },
}

impl Data {
    pub(super) fn bytes(&self) -> Vec<u8> {
        match self {
            Data::Text(text) => text.clone().into(),
            Data::Binary { hex } => hex::decode(hex).unwrap_or_default(),
        }
    }
}

/// The user who has requested a page of the key browser. All reads for that page go through the
/// HTTP API with this user's rights.
pub(super) struct Viewer {
    api: Arc<dyn DataApi>,
    user: Option<String>,
    pub(super) head: Parts,
}

impl Viewer {
    pub(super) fn new(api: Arc<dyn DataApi>, user: Option<String>, request: ApiRequest) -> Self {
        let (head, _) = request.into_parts();
        Self { api, user, head }
    }

    /// Returns whether another website has made the user's web browser send this request.
    ///
    /// The HTTP API refuses requests from web browsers, which it recognizes by the headers `Origin`
    /// and `Sec-Fetch-Site`. The key browser does not pass those headers on, so it must itself
    /// refuse all requests except from its own links and the address bar. Another site cannot read
    /// a page, but it could learn about keys from the time that the page takes.
    pub(super) fn is_sent_by_another_site(&self) -> bool {
        let headers = &self.head.headers;
        let mut sites = headers.get_all("sec-fetch-site").iter();
        headers.contains_key(ORIGIN) || sites.any(|site| site != "same-origin" && site != "none")
    }

    /// Returns the host and port by which the user's web browser has reached this node.
    pub(super) fn host(&self) -> &str {
        // HTTP/2 has the host in the URL instead of a header.
        let header = || self.head.headers.get(HOST)?.to_str().ok();
        let authority = self.head.uri.authority().map(|it| it.as_str());
        authority.or_else(header).unwrap_or_default()
    }

    /// Sends `GET /api/ROUTE` to the HTTP API, for the keyspace and time that `place` selects.
    /// Fails if the response's body is larger than `bytes_max`.
    pub(super) async fn get(
        &self,
        route: &str,
        place: &Place,
        parameters: &[(&str, &[u8])],
        bytes_max: usize,
    ) -> Result<Response<Bytes>, Problem> {
        let query = query(&[&place.scope(), parameters].concat());
        let request = Request::get(format!("/api/{route}?{query}")).header(HOST, self.host());
        let request = request.body(Body::empty());
        let mut request = request.map_err(|error| Problem::new(StatusCode::BAD_REQUEST, error))?;
        request.extensions_mut().clone_from(&self.head.extensions);
        let response = self.api.serve(self.user.clone(), request).await;
        let (head, body) = response.into_parts();
        let body = to_bytes(body, bytes_max).await.map_err(|_| {
            let reason = "the values are too large for this page: use `strata txn history`";
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, reason)
        })?;
        match head.status {
            StatusCode::OK => Ok(Response::from_parts(head, body)),
            status => Err(Problem {
                status,
                ..parse(&body)?
            }),
        }
    }

    /// Like [`Self::get`], for a route that responds in JSON.
    pub(super) async fn json<T: DeserializeOwned>(
        &self,
        route: &str,
        place: &Place,
        parameters: &[(&str, &[u8])],
    ) -> Result<T, Problem> {
        let response = self.get(route, place, parameters, JSON_BYTES_MAX).await?;
        parse(response.body())
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| Problem::new(StatusCode::BAD_GATEWAY, error))
}
