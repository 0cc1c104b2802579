//! The layout and the headers that the key browser shares with a node's status page.
//!
//! A proxy may publish a node under a path such as `/strata/`, which the node cannot know. No URL in a
//! page therefore begins with a slash. Each is relative to the node's [`Root`].

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use maud::{DOCTYPE, Html, html};

/// The URL of the key browser.
pub(crate) const BROWSER_URL: &str = "api/browse";

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
    img-src data:; form-action 'self'; base-uri 'self'; frame-ancestors 'none'";

/// Where the node's root is, as seen from a page.
#[derive(Clone, Copy)]
pub enum Root {
    /// For a page such as `/` or `/find`.
    Here,
    /// For a page such as `/nodes/1`.
    Above,
}

/// Responds with a page that other sites can neither frame nor embed.
pub fn response(code: StatusCode, body: impl Into<Body>) -> Response {
    let headers = [
        ("content-type", "text/html; charset=utf-8"),
        ("content-security-policy", POLICY),
        ("cross-origin-resource-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cache-control", "no-store"),
    ];
    (code, headers, body.into()).into_response()
}

/// Responds with the style sheet of all pages.
pub fn style() -> Response {
    let kind = [(CONTENT_TYPE, "text/css; charset=utf-8")];
    (kind, include_str!("page.css")).into_response()
}

/// Wraps `body` in the layout of a page. `tools` ends the header.
pub fn document(root: Root, title: &str, style_url: &str, tools: Html, body: Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                base href=(match root { Root::Here => "./", Root::Above => "../" });
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · StrataKV" }
                link rel="icon" href="data:,";
                link rel="stylesheet" href=(style_url);
            }
            body {
                header { a href="./" { "StrataKV" } a href=(BROWSER_URL) { "Keys" } (tools) }
                (body)
            }
        }
    };
    page.into_string()
}

/// Renders a message of the command line, whose backticks enclose commands.
pub fn prose(text: &str) -> Html {
    html! {
        @for (place, part) in text.split('`').enumerate() {
            @if place % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Renders a time as a short label, with the full date as its tooltip.
pub fn when(at_ms: u64) -> Html {
    // The time may come from a URL or from another node, and so be out of range.
    let at = jiff::Timestamp::from_millisecond(at_ms.try_into().unwrap_or(i64::MAX))
        .unwrap_or(jiff::Timestamp::MAX);
    html! { time title=(at.strftime("%a, %d %b %Y %T GMT")) { (at.strftime("%d %b %T UTC")) } }
}
