//! Runs the [survey](strata_diagnosis::survey) of `strata status` and `strata why` from this machine.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_client::Security;
use strata_diagnosis::survey::{Asker, Clock, Diagnosis, PageError, Pages, survey};
use tokio::time::Instant;

use crate::args::Global;
use crate::exit::Failure;
use crate::http_get::json_page;
use crate::{connect, output};

/// The advice for an endpoint that does not speak HTTP, such as a node that has not joined yet.
pub const JOINING_ADVICE: &str =
    "if the node is still waiting to join, its log says why; or specify others with --endpoints";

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
            json_page(address, "/why", time, security)
        )
    }
}

/// Returns the diagnosis of the node that knows the most, or else the endpoints' errors. Also
/// prints the warnings that concern this machine instead of the cluster, such as an address that it
/// cannot reach.
///
/// # Errors
/// If the TLS flags are invalid, or no endpoint is resolved in time.
pub async fn diagnose(global: &Global) -> Result<Result<Diagnosis, PageError>, Failure> {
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
