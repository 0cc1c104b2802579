//! Host names that stand for several nodes.
//!
//! A user may list one name whose addresses are all nodes of a cluster. A connection to that name
//! reaches the first node that accepts it, even if that node is frozen or unready. [`expand`]
//! therefore returns a *pinned* endpoint for each address, such as `kv.example:2379 (10.0.0.1:2379)`.
//! It is dialled at that address, but certificates and requests still use the name.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use crate::resolve;

/// How long a slow lookup may delay the other endpoints. It continues for the next attempt.
const LOOKUP_TIME: Duration = Duration::from_millis(250);

/// Replaces each `HOST:PORT` that stands for several nodes with a pinned endpoint for each of them.
/// Keeps all others, including those that cannot be resolved.
pub async fn expand(listed: &[String]) -> Vec<String> {
    let lookups = listed.iter().map(async |name| {
        let addresses = timeout(LOOKUP_TIME, resolve(name)).await;
        pin(
            name,
            addresses.ok().and_then(Result::ok).unwrap_or_default(),
        )
    });
    join_all(lookups).await.concat()
}

fn pin(name: &str, mut addresses: Vec<SocketAddr>) -> Vec<String> {
    let mut seen = std::collections::BTreeSet::new();
    addresses.retain(|address| seen.insert(*address));
    match addresses[..] {
        [] | [_] => vec![name.to_owned()],
        // An IPv4 and an IPv6 address belong to one machine, as those of `localhost` do.
        [one, other] if one.is_ipv4() != other.is_ipv4() => vec![name.to_owned()],
        _ => Vec::from_iter(addresses.iter().map(|at| format!("{name} ({at})"))),
    }
}

/// Returns the `HOST:PORT` of an endpoint, without the address to which it may be pinned.
pub fn unpinned(endpoint: &str) -> &str {
    split(endpoint).0
}

/// Returns the `HOST:PORT` that an endpoint names, and the one to dial.
pub(crate) fn split(endpoint: &str) -> (&str, &str) {
    let pinned = endpoint
        .strip_suffix(')')
        .and_then(|it| it.split_once(" ("));
    pinned.unwrap_or((endpoint, endpoint))
}

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pinned(addresses: &[&str]) -> Vec<String> {
        let addresses = addresses.iter().map(|address| address.parse().unwrap());
        pin("kv:1", addresses.collect())
    }

    #[test]
    fn each_address_of_several_nodes_is_one_endpoint() {
        let endpoints = pinned(&["127.0.0.2:1", "[::1]:1", "127.0.0.2:1", "127.0.0.1:1"]);
        assert_eq!(
            Vec::from_iter(endpoints.iter().map(|endpoint| split(endpoint))),
            ["127.0.0.2:1", "[::1]:1", "127.0.0.1:1"].map(|address| ("kv:1", address))
        );
        assert_eq!(pinned(&["127.0.0.1:1", "127.0.0.2:1"]).len(), 2);
    }

    #[test]
    fn name_of_one_machine_is_kept() {
        let (v4, v6) = ("127.0.0.1:1", "[::1]:1");
        for addresses in [&[][..], &[v4], &[v4, v4], &[v6, v4], &[v6, v4, v4]] {
            assert_eq!(pinned(addresses), ["kv:1"]);
        }
    }

    #[tokio::test]
    async fn literal_repeated_and_invalid_endpoints_are_kept() {
        let listed = ["127.0.0.1:1", "127.0.0.1:1", "[::1]:1", "no port"].map(String::from);
        assert_eq!(expand(&listed).await, listed);
    }
}
