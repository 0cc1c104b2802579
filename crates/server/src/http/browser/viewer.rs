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

/// Maximum size of a response in JSON, which is copied when it is parsed.
const JSON_BYTES_MAX: usize = 4 << 20;

/// Why a page cannot be shown.
#[derive(Deserialize)]
pub(super) struct Problem {
    #[serde(skip)]
    pub(super) status: StatusCode,
    /// The API's code, or empty for a problem of the browser.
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

/// The sender of a request for a page.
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

    /// The API refuses all browsers, by these headers. The key browser does not pass them on, so it
    /// must itself refuse all but its own links and the address bar. Another site cannot read a
    /// page, but it could learn about keys from the time that the page takes.
    pub(super) fn is_sent_by_another_site(&self) -> bool {
        let headers = &self.head.headers;
        let mut sites = headers.get_all("sec-fetch-site").iter();
        headers.contains_key(ORIGIN) || sites.any(|site| site != "same-origin" && site != "none")
    }

    /// Sends `GET /api/ROUTE` for the keyspace and time of `place`. The body has at most `bytes_max`.
    pub(super) async fn get(
        &self,
        route: &str,
        place: &Place,
        parameters: &[(&str, &[u8])],
        bytes_max: usize,
    ) -> Result<Response<Bytes>, Problem> {
        let query = query(&[&place.scope(), parameters].concat());
        let mut request = Request::get(format!("/api/{route}?{query}"));
        // HTTP/2 has the host in the URL instead of a header.
        if let Some(authority) = self.head.uri.authority() {
            request = request.header(HOST, authority.as_str());
        } else if let Some(host) = self.head.headers.get(HOST) {
            request = request.header(HOST, host);
        }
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
