//! Keeps web pages away from the API.
//!
//! A browser adds `Origin` or `Sec-Fetch-Site` to every request, except to a plaintext GET for the
//! page's own host. After DNS rebinding, that host leads to a node, so unknown hosts are refused.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::request::Parts;
use http::uri::Authority;

use crate::Settings;
use crate::problem::{Code, Result};

pub(crate) fn check(settings: &Settings, is_plaintext: bool, head: &Parts) -> Result<()> {
    check_enabled(settings)?;
    if head.headers.contains_key(ORIGIN) || head.headers.contains_key("sec-fetch-site") {
        return Err(Code::Browser
            .because("the API refuses browsers: send neither Origin nor Sec-Fetch-Site"));
    }
    check_host(settings, is_plaintext, head)
}

/// Like [`check`], for a page of the key browser, which admits browsers. They must follow its own links
/// or the address bar. Another site cannot read a page, but could learn about keys from the time that
/// the page takes.
pub(crate) fn check_page(settings: &Settings, is_plaintext: bool, head: &Parts) -> Result<()> {
    check_enabled(settings)?;
    let mut sites = head.headers.get_all("sec-fetch-site").iter();
    if head.headers.contains_key(ORIGIN)
        || sites.any(|site| site != "same-origin" && site != "none")
    {
        return Err(
            Code::Browser.because("another site has sent this request: press Show to continue")
        );
    }
    check_host(settings, is_plaintext, head)
}

/// Returns the host and port by which the caller has reached this node.
pub(crate) fn authority(head: &Parts) -> Option<Authority> {
    // HTTP/2 has them in the URL instead of a header.
    let of_header = || Authority::try_from(head.headers.get(HOST)?.as_bytes()).ok();
    head.uri.authority().cloned().or_else(of_header)
}

pub(crate) fn check_host(settings: &Settings, is_plaintext: bool, head: &Parts) -> Result<()> {
    let authority = authority(head);
    let host = authority.as_ref().map(Authority::host);
    if is_plaintext && !host.is_some_and(|host| is_known(&settings.hosts, host)) {
        return Err(Code::Host.because(format!(
            "the request names an unknown host ({}): use an IP address, or add the name to server.http-hosts",
            host.unwrap_or("none")
        )));
    }
    Ok(())
}

pub(crate) fn check_enabled(settings: &Settings) -> Result<()> {
    if (settings.is_enabled)() {
        return Ok(());
    }
    Err(Code::Disabled.because("the HTTP API is off: run `strata cluster set http-api on`"))
}

fn is_known(hosts: &[String], host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || (hosts.iter()).any(|known| undotted(known).eq_ignore_ascii_case(undotted(host)))
}

/// Removes the final dot, with which a caller skips its DNS search domains. A single label keeps it:
/// `node1` is a local name, whereas `node1.` is a top-level domain that someone else may own.
fn undotted(host: &str) -> &str {
    let name = host.strip_suffix('.');
    name.filter(|name| name.contains('.')).unwrap_or(host)
}
