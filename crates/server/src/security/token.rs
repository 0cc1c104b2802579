//! Finds the token of an HTTP request: in its `Authorization` header, or in a browser's cookie.
//!
//! A browser adds the cookie even if another site has caused the request, so it counts only for requests
//! that read. The pages forbid frames, and the key browser also refuses links from other sites.

use strata_access::{
    TOKEN_PREFIX, TokenHash, browser_key, browser_key_hash, find_user, token_hash, token_user,
};
use strata_proto::stratapb::{AccessPolicy, Role};
use tonic::body::Body;
use tonic::codegen::http::header::{ACCEPT, AUTHORIZATION, COOKIE, LOCATION, WWW_AUTHENTICATE};
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode};

use super::Access;
use super::rules::is_open;
use crate::protocol;
use crate::wall_clock::wall_clock_ms;

/// With this prefix, a browser accepts the cookie only from the node's own host, over TLS.
const COOKIE_START: &str = "__Host-strata=";
/// `Lax` lets the link in an alert open the status page. The cookie ends with the browser's session.
const COOKIE_ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Lax";

/// Why a token is refused that anyone on the network could have read.
pub(crate) const EXPOSED: &str =
    "tokens need TLS, except on loopback: revoke this one, because it was sent in plaintext";

/// Returns the hash of the token that a request presents. Calls and open pages take none.
pub(crate) fn presented<B>(request: &Request<B>, access: Access) -> Option<TokenHash> {
    let (path, headers) = (request.uri().path(), request.headers());
    let is_restricted = access != Access::All;
    let bearer = headers.get(AUTHORIZATION).and_then(|value| {
        let (scheme, secret) = value.as_bytes().split_at_checked("Bearer ".len())?;
        let secret = secret.trim_ascii();
        // A proxy with a certificate may pass on the tokens with which it identifies its own visitors.
        let is_meant = is_restricted || secret.starts_with(TOKEN_PREFIX.as_bytes());
        (scheme.eq_ignore_ascii_case(b"Bearer ") && is_meant).then(|| token_hash(secret))
    });
    let token = bearer.or_else(|| {
        if !is_restricted || !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        let lines = headers.get_all(COOKIE).iter();
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let key = cookies.find_map(|one| one.trim_ascii().strip_prefix(COOKIE_START.as_bytes()));
        key.map(browser_key_hash)
    });
    token.filter(|_| !protocol::is_call(path) && !is_open(path))
}

/// Returns the user of a token. While access control is disabled, every user has all rights. A token
/// must not give those to a connection that `is_restricted`.
pub(super) fn user_now<'a>(
    policy: &'a AccessPolicy,
    token: &TokenHash,
    is_restricted: bool,
) -> Result<&'a str, &'static str> {
    let user = token_user(policy, token, (wall_clock_ms() / 1000) as i64)?;
    match policy.enabled || !is_restricted {
        true => Ok(user),
        false => Err("tokens need access control: run `strata auth enable`"),
    }
}

/// Returns the `Set-Cookie` value that logs a browser in, and the role of the token's user.
///
/// # Errors
/// The token is refused. The message says why.
pub fn log_in(policy: &AccessPolicy, secret: &[u8]) -> Result<(String, Role), &'static str> {
    let name = user_now(policy, &token_hash(secret), true)?;
    let role = find_user(policy, name).map_or(Role::Client, |user| user.role());
    let key = browser_key(secret);
    Ok((format!("{COOKIE_START}{key}; {COOKIE_ATTRIBUTES}"), role))
}

/// Returns the `Set-Cookie` value that logs a browser out.
#[must_use]
pub fn log_out() -> String {
    format!("{COOKIE_START}; Max-Age=0; {COOKIE_ATTRIBUTES}")
}

/// If a browser asks for a page that needs a login, sends it to the form. The form's query is the page.
pub(crate) fn redirect_to_login<B>(request: &Request<B>) -> Option<Response<Body>> {
    let (page, headers) = (request.uri().path_and_query()?, request.headers());
    // Some libraries accept HTML by default, and would take the form for a value.
    let is_page = !page.path().starts_with("/api") || page.path() == "/api/browse";
    let is_browser = headers.get(ACCEPT)?.as_bytes().starts_with(b"text/html")
        && !headers.contains_key(AUTHORIZATION);
    if request.method() != Method::GET || !is_browser || !is_page || is_open(page.path()) {
        return None;
    }
    // A proxy may publish the node under a path, so the URL is relative.
    let root = "../".repeat(page.path().matches('/').count().saturating_sub(1));
    let form = HeaderValue::try_from(format!("{root}login?{page}")).ok()?;
    let mut response = protocol::refusal(StatusCode::SEE_OTHER, "log in first");
    response.headers_mut().insert(LOCATION, form);
    Some(response)
}

/// Returns the response of a page to a token that is refused.
pub(crate) fn refusal(reason: &str) -> Response<Body> {
    let mut response = protocol::refusal(StatusCode::UNAUTHORIZED, reason);
    (response.headers_mut()).insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "strata_00ff";

    fn request(line: &str, (name, value): (&str, &str)) -> Request<()> {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(path);
        request.header(name, value).body(()).unwrap()
    }

    #[test]
    fn cookie_only_reads_and_a_certificate_outranks_foreign_tokens() {
        let cookie = format!("a=b; {COOKIE_START}{}", browser_key(SECRET.as_bytes()));
        let (cookie, bearer) = (
            ("cookie", &*cookie),
            ("authorization", "bearer  strata_00ff"),
        );
        for (line, header, access, is_presented) in [
            ("PUT /api/kv/a", bearer, Access::Pages, true),
            ("GET /", bearer, Access::All, true),
            ("GET /metrics", bearer, Access::Pages, false),
            ("POST /tikvpb.Tikv/RawGet", bearer, Access::Pages, false),
            ("GET /", cookie, Access::Pages, true),
            ("GET /", cookie, Access::All, false),
            ("PUT /api/kv/a", cookie, Access::Pages, false),
            ("POST /pd/api/v2/keyspaces", cookie, Access::Pages, false),
            ("GET /", ("authorization", "Bearer ey"), Access::All, false),
            ("GET /", ("authorization", "Basic ey"), Access::Pages, false),
        ] {
            let expected = is_presented.then(|| token_hash(SECRET.as_bytes()));
            let found = presented(&request(line, header), access);
            assert_eq!(found, expected, "{line} {header:?} {access:?}");
        }
    }

    #[test]
    fn only_a_browser_that_opens_a_page_is_sent_to_the_form() {
        let html = "text/html,*/*";
        for (line, accept, form) in [
            ("GET /", html, Some("login?/")),
            ("GET /api/browse?a", html, Some("../login?/api/browse?a")),
            ("GET /", "*/*", None),
            ("GET /api/kv/a", html, None),
            ("GET /login", html, None),
            ("POST /", html, None),
        ] {
            let response = redirect_to_login(&request(line, ("accept", accept)));
            let found =
                (response.as_ref()).map(|found| found.headers()[LOCATION].to_str().unwrap());
            assert_eq!(found, form, "{line}");
        }
    }
}
