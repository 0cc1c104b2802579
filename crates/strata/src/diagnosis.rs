//! Runs the [survey](strata_diagnosis::survey) of `strata status` and `strata why` from this machine.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_client::Security;
use strata_diagnosis::survey::{Asker, Clock, Diagnosis, Pages, survey};
use tokio::time::Instant;

use crate::args::Global;
use crate::exit::Failure;
use crate::http_get::{explained_page, json_page};
use crate::{connect, output};

/// The advice for the case that [`may_be_joining`] recognizes.
pub const JOINING_ADVICE: &str =
    "if the node is still waiting to join, its log says why; or specify others with --endpoints";

/// Returns whether the endpoints' errors suggest a node that has not joined yet. Such a node
/// responds to every connection with its incarnation instead of HTTP. The error depends on those
/// bytes, and on whether they arrive before the request is sent.
pub fn may_be_joining(errors: &str) -> bool {
    ["not HTTP", "connection closed", "operation was canceled"]
        .iter()
        .any(|error| errors.contains(error))
}

struct Machine<'a> {
    global: &'a Global,
    security: Option<Arc<Security>>,
    started: Instant,
}

impl Clock for Machine<'_> {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep_until(self.started + at))
    }
}

impl Asker for Machine<'_> {
    async fn resolve(&self, addresses: &[String]) {
        // Ignore a name that cannot be resolved. The request to that address fails too, and reports
        // the error.
        let _ = connect::wait_for_resolver(self.global, addresses).await;
    }

    async fn fetch(&self, address: &str, time: Duration) -> Pages {
        let security = self.security.as_deref();
        tokio::join!(
            json_page(address, "/status", time, security),
            explained_page(address, "/why", time, security)
        )
    }
}

/// Returns the diagnosis of the node that knows the most, or else the endpoints' errors. Also
/// prints the warnings that concern this machine instead of the cluster, such as an address that it
/// cannot reach.
///
/// # Errors
/// If the TLS flags are invalid, or no endpoint is resolved in time.
pub async fn diagnose(global: &Global) -> Result<Result<Diagnosis, String>, Failure> {
    let machine = Machine {
        global,
        security: connect::security(global)?,
        started: Instant::now(),
    };
    let nodes = connect::listed_nodes(global).await?;
    let found = survey(&machine, &nodes, &connect::tls_flags(global)).await;
    for warning in found.iter().flat_map(|found| &found.warnings) {
        output::note(&format!("warning: {warning}"));
    }
    Ok(found)
}
