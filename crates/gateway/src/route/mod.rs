//! The table of routes. Each handler validates its request before it calls the cluster.
//!
//! The reads that the key browser shares return values, which their handlers then write as JSON.

pub(crate) mod history;
mod holders;
pub(crate) mod kv;
pub(crate) mod lock;
mod page;
pub(crate) mod read;
mod time;
mod wait;
mod watch;
mod write;

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, ready};
use http::header::{
    CONTENT_DISPOSITION, CONTENT_RANGE, CONTENT_TYPE, ETAG, IF_MATCH, IF_MODIFIED_SINCE,
    IF_NONE_MATCH,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use strata_client::Scan;
use strata_client::txn::Version;

use crate::clients::Clients;
use crate::problem::{Code, Problem, Result};
use crate::query::{self, Query};
use crate::slot::Slot;
use crate::{Gateway, Response};

const JSON: &str = "application/json";
/// The header with the seconds until a key expires.
const TTL: &str = "strata-ttl";

/// A request whose route is known.
pub(crate) struct Call<'a> {
    pub(crate) gateway: &'a Arc<Gateway>,
    pub(crate) slot: Slot,
    pub(crate) user: Option<String>,
    /// The key, if the route has one.
    pub(crate) key: Bytes,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// Receives a scan's items: each key, its value, and its version and TTL if it is transactional. Returns
/// whether the scan should continue.
pub(crate) type Visit<'a> =
    &'a mut (dyn FnMut(Bytes, Bytes, Option<(Version, u64)>) -> Result<bool> + Send);

type Handler = for<'a> fn(&'a Call<'a>) -> BoxFuture<'a, Result<Response>>;

/// Returns a route's parameters and handler. A route that ends in a slash has a key, which
/// follows that slash or is a parameter.
fn find(route: &str, method: &Method) -> Result<(&'static str, Handler)> {
    let found: (_, Handler) = match (route, method.as_str()) {
        ("txn/", "GET") => ("key keyspace at after wait with_ttl", |call| {
            read::get(call).boxed()
        }),
        ("txn/", "PUT") => ("key keyspace ttl", |call| write::put(call).boxed()),
        ("txn/", "DELETE") => ("key keyspace", |call| write::delete(call).boxed()),
        ("txn", "GET") => (
            "keyspace prefix start end limit reverse keys_only at after wait",
            |call| read::scan(call).boxed(),
        ),
        ("txn", "POST") => ("keyspace at", |call| write::transaction(call).boxed()),
        ("history/", "GET") => ("key keyspace at limit", |call| history::list(call).boxed()),
        ("history", "GET") => ("keyspace prefix at limit", |call| {
            history::list(call).boxed()
        }),
        ("kv/", "GET") => ("key keyspace with_ttl", |call| kv::get(call).boxed()),
        ("kv/", "PUT") => ("key keyspace ttl", |call| kv::put(call).boxed()),
        ("kv/", "DELETE") => ("key keyspace", |call| kv::delete(call).boxed()),
        ("kv", "GET") => (
            "keyspace prefix start end limit reverse keys_only",
            |call| kv::scan(call).boxed(),
        ),
        ("kv", "POST") => ("keyspace", |call| kv::update(call).boxed()),
        ("lock/", "GET") => ("key keyspace", |call| lock::holder(call).boxed()),
        ("lock/", "POST") => ("key keyspace", |call| lock::acquire(call).boxed()),
        ("lock/", "DELETE") => ("key keyspace token", |call| lock::release(call).boxed()),
        ("lock", "GET") => ("keyspace prefix after wait", |call| {
            holders::list(call).boxed()
        }),
        ("watch", "GET") => ("keyspace prefix key snapshot since", |call| {
            watch::open(call).boxed()
        }),
        ("openapi.json", "GET") => ("keyspace", |_| {
            ready(Ok(content(JSON, include_str!("../openapi.json")))).boxed()
        }),
        ("txn/" | "kv/", _) => return Err(Problem::wrong_method("GET, HEAD, PUT, DELETE")),
        ("txn" | "kv", _) => return Err(Problem::wrong_method("GET, HEAD, POST")),
        ("lock/", _) => return Err(Problem::wrong_method("GET, HEAD, POST, DELETE")),
        ("history/" | "history" | "lock" | "watch" | "openapi.json", _) => {
            return Err(Problem::wrong_method("GET, HEAD"));
        }
        _ => return Err(Code::NoRoute.because("no such route: see /api/openapi.json")),
    };
    Ok(found)
}

pub(crate) async fn serve(
    gateway: &Arc<Gateway>,
    slot: Slot,
    user: Option<String>,
    head: Parts,
    body: Bytes,
) -> Result<Response> {
    let path = head.uri.path().strip_prefix("/api/").unwrap_or_default();
    let (route, key) = path.split_at(path.find('/').map_or(path.len(), |index| index + 1));
    let (parameters, handler) = find(route, &head.method)?;
    let mut query = Query::parse(head.uri.query().unwrap_or_default(), parameters)?;
    if query.bytes("keyspace").is_none()
        && let Some(name) = user
            .as_deref()
            .and_then(&*gateway.settings.default_keyspace)
    {
        query.set("keyspace", name);
    }
    let key = match query.bytes("key") {
        Some(_) if !key.is_empty() => {
            return Err(query::invalid("key", "in either the path or the query"));
        }
        Some(key) => key,
        None => query::decode("key", key)?,
    };
    if route.ends_with('/') && key.is_empty() {
        return Err(Code::Invalid.because("the key is empty"));
    }
    // An ignored condition or body could turn a guarded write into an unconditional one.
    for name in head.headers.keys() {
        let is_supported = match head.method {
            // A response without a tag or a date always satisfies these.
            Method::GET => name == IF_NONE_MATCH || name == IF_MODIFIED_SINCE,
            _ => route == "txn/" && (name == IF_MATCH || name == IF_NONE_MATCH),
        };
        if name.as_str().starts_with("if-") && !is_supported {
            return Err(Code::Invalid.because(format!("this request does not support `{name}`")));
        }
    }
    // `Content-Range` can say that the body is only a part of a value. A put would store that part
    // as the whole value, so it is refused. HTTP requires other methods to ignore the header.
    let is_part = |range: &HeaderValue| {
        let whole = format!("bytes 0-{}/{}", body.len() as i64 - 1, body.len());
        !range.as_bytes().eq_ignore_ascii_case(whole.as_bytes())
    };
    if head.method == Method::PUT && head.headers.get_all(CONTENT_RANGE).iter().any(is_part) {
        return Err(Code::Invalid.because("`Content-Range` names a part: send the whole value"));
    }
    if !body.is_empty() && matches!(head.method, Method::GET | Method::DELETE) {
        return Err(Code::Invalid.because(format!("{} takes no body", head.method)));
    }
    // The parsed body and the inner request each copy it.
    let mut copies = gateway.budget.reservation();
    copies.resize(2 * body.len())?;
    let call = Call {
        gateway,
        slot,
        user,
        key,
        query,
        headers: head.headers,
        body,
    };
    match handler(&call).await {
        Err(problem) => Err(Box::pin(call.explain(route, problem)).await),
        response => response,
    }
}

impl Call<'_> {
    /// Adds what helps the caller of `route` to understand a problem.
    pub(crate) async fn explain(&self, route: &str, mut problem: Problem) -> Problem {
        match (problem.code, self.query.bytes("keyspace")) {
            (Code::NotFound, _) => problem.detail.extend(kv::hint(self, route).await),
            // A store does not reveal the name of a keyspace to a user without a grant for it.
            (Code::Denied, Some(name)) => {
                let name = strata_keys::text::shown(&name);
                problem.detail += &format!("; the request has keyspace={name}");
            }
            _ => {}
        }
        // Without these, the node chose the time, and a repeated request gets a later one.
        problem.retry_if(self.query.bytes("at").is_none() && self.query.bytes("since").is_none())
    }

    async fn clients(&self) -> Result<Clients> {
        let keyspace = self.query.get("keyspace", "a name")?;
        self.gateway.users.clients(&self.user, keyspace).await
    }

    /// Responds with a stored value, in a form that no browser renders.
    fn value(&self, value: &[u8]) -> Result<Response> {
        // Without a copy, a small value could keep a whole batch of responses in memory.
        let mut buffer = self.gateway.budget.buffer();
        buffer.push(value)?;
        let mut response = content("application/octet-stream", buffer.freeze());
        response
            .headers_mut()
            .insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
        Ok(response)
    }
}

fn content(content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn no_content() -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

fn with_etag(mut response: Response, version: Version) -> Response {
    let tag = HeaderValue::try_from(format!("\"{version}\"")).expect("a version is ASCII");
    response.headers_mut().insert(ETAG, tag);
    response
}

/// Accepts a weak tag too. A proxy that compresses a value weakens its tag, but not its version.
fn parse_etag(tag: &str) -> Option<Version> {
    let quoted = tag.trim_prefix("W/");
    quoted.strip_circumfix('"', '"')?.parse().ok()
}

fn absent() -> Problem {
    Code::NotFound.because("the key does not exist")
}

/// Returns the range that holds only `key`.
fn only(key: &[u8]) -> Scan {
    Scan::range(key, strata_keys::successor(key))
}
