//! Distinguishes gRPC calls from page requests, and rejects calls that violate the gRPC protocol.
//!
//! tonic executes any HTTP request whose path names a method. A web page could therefore call a
//! node on its visitor's loopback address. Checking the content type stops cross-origin requests,
//! because a browser limits those to simple types such as `text/plain`. However, an attacker can
//! point the page's own host name at the node (DNS rebinding), and the browser then allows any
//! content type. Calls must therefore also use HTTP/2, which browsers never use without TLS.

use http_body_util::Full;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, StatusCode, Version, header};

const GRPC: &[u8] = b"application/grpc";

/// Returns whether the path has the form `/package.Service/Method`. No page has such a path.
pub(crate) fn is_call(path: &str) -> bool {
    let service = path.trim_start_matches('/').split_once('/');
    service.is_some_and(|(service, _)| service.trim_matches('.').contains('.'))
}

/// Returns whether the content type is `application/grpc`, with an optional format and parameters.
pub(crate) fn has_grpc_type<B>(request: &Request<B>) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    let parts = kind.and_then(|kind| kind.as_bytes().split_at_checked(GRPC.len()));
    parts.is_some_and(|(name, rest)| {
        name.eq_ignore_ascii_case(GRPC) && matches!(rest.trim_ascii_start(), [] | [b'+' | b';', ..])
    })
}

/// Returns an error response if a request to a method's path is not a valid gRPC call.
pub(crate) fn refuse<B>(request: &Request<B>) -> Option<Response<Body>> {
    if !has_grpc_type(request) {
        let reason = "a gRPC call requires the content type application/grpc";
        return Some(refusal(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason));
    }
    (request.version() != Version::HTTP_2).then(|| {
        let reason = "a gRPC call requires HTTP/2";
        refusal(StatusCode::HTTP_VERSION_NOT_SUPPORTED, reason)
    })
}

/// StrataKV uses etcd's port, so an application of etcd may arrive here by mistake.
pub(crate) const NOT_ETCD: &str =
    "this server is StrataKV, not etcd: check the endpoint, or use `strata` or a TiKV client";

/// Returns whether a path belongs to etcd's gRPC services, or to its HTTP APIs.
fn is_etcd(path: &str) -> bool {
    ["/etcdserverpb.", "/v2/", "/v3"]
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

/// Returns the error for a call of a method that does not exist.
pub fn unknown_method(path: &str) -> Status {
    Status::unimplemented(match is_etcd(path) {
        true => NOT_ETCD,
        false => "this version does not support the method",
    })
}

/// Returns the reason why a page does not exist.
pub fn unknown_page(path: &str) -> &'static str {
    match is_etcd(path) {
        true => NOT_ETCD,
        false => "page not found",
    }
}

/// Builds a plain HTTP error response with one line of text.
pub(crate) fn refusal(status: StatusCode, reason: &str) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::from(format!("{reason}\n"))));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(version: Version, kind: Option<&str>) -> Option<u16> {
        let mut request = Request::builder().version(version);
        if let Some(kind) = kind {
            request = request.header(header::CONTENT_TYPE, kind);
        }
        refuse(&request.body(()).unwrap()).map(|refusal| refusal.status().as_u16())
    }

    #[test]
    fn calls_require_the_grpc_content_type_and_http2() {
        for kind in [
            "application/grpc",
            "application/grpc+proto",
            "application/grpc;charset=utf-8",
            "application/grpc+proto; charset=utf-8",
            "Application/gRPC ; a=b",
        ] {
            assert_eq!(status(Version::HTTP_2, Some(kind)), None, "{kind}");
            assert_eq!(status(Version::HTTP_11, Some(kind)), Some(505), "{kind}");
        }
        for kind in [
            None,
            Some(""),
            Some("text/plain"),
            Some("text/plain; application/grpc"),
            Some("application/grpc, text/plain"),
            Some("application/grpc-web"),
            Some("application/grp"),
        ] {
            for version in [Version::HTTP_11, Version::HTTP_2] {
                assert_eq!(status(version, kind), Some(415), "{kind:?}");
            }
        }
    }

    #[test]
    fn page_paths_are_not_treated_as_grpc_calls() {
        for path in ["/pdpb.PD/Tso", "/grpc.health.v1.Health/Check", "/a.B/"] {
            assert!(is_call(path), "{path}");
        }
        for path in ["", "/", "/page.js", "/nodes/1.2", "/../a", "/.well-known/a"] {
            assert!(!is_call(path), "{path}");
        }
    }
}
