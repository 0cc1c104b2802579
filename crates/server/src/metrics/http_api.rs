//! The gauges of the HTTP API. Each scrape reads them from the API, so they are registered when it
//! starts.

use prometheus::PullingGauge;

use super::ServerMetrics;
use super::table::register;

type Reading = Box<dyn Fn() -> f64 + Send + Sync>;

impl ServerMetrics {
    /// Registers the gauges for the HTTP API's open watches and its memory. Each scrape calls
    /// `watchers` and `memory` for their values.
    pub fn register_http_api(&self, watchers: Reading, memory: Reading) {
        for (name, help, reading) in [
            (
                "strata_http_api_watchers",
                "Open watches and waiting requests of the HTTP API.",
                watchers,
            ),
            (
                "strata_http_api_memory_bytes",
                "Memory reserved by the HTTP API. Requests get 503 once they hold 1/16 of the memory limit; watches have their own share.",
                memory,
            ),
        ] {
            register(&self.registry, PullingGauge::new(name, help, reading));
        }
    }
}
