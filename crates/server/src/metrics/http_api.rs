//! The metrics of the HTTP API.

use prometheus::{IntCounterVec, Opts, PullingGauge};

use super::ServerMetrics;

type Reading = Box<dyn Fn() -> f64 + Send + Sync>;

impl ServerMetrics {
    /// Adds the gauges, and returns the counter of responses by status.
    pub(crate) fn register_http_api(&self, watchers: Reading, memory: Reading) -> IntCounterVec {
        for (name, help, reading) in [
            (
                "strata_http_api_watchers",
                "Open watches of the HTTP API.",
                watchers,
            ),
            (
                "strata_http_api_memory_bytes",
                "Memory reserved by the HTTP API. Requests get 503 once they hold 1/16 of the memory limit; watches have their own share.",
                memory,
            ),
        ] {
            let gauge = PullingGauge::new(name, help, reading).expect("the gauge is well-formed");
            self.registry
                .register(Box::new(gauge))
                .expect("metric names are unique");
        }
        let options = Opts::new(
            "strata_http_api_responses_total",
            "Responses of the HTTP API, by status code.",
        );
        let responses =
            IntCounterVec::new(options, &["status"]).expect("the counter is well-formed");
        self.registry
            .register(Box::new(responses.clone()))
            .expect("metric names are unique");
        responses
    }
}
