//! The report of a run, as text and JSON.

use super::kind::Kind;
use super::load::Results;
use crate::args::LoadArgs;
use crate::output;
use serde_json::{Value, json};

/// Latency percentiles included in the JSON output.
const LATENCY_PERCENTILES: [f64; 9] = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9, 99.99];

/// A run with its results.
pub struct Report {
    /// Name of the system under load.
    pub target: &'static str,
    /// Kind of the calls.
    pub kind: Kind,
    /// Arguments of the load.
    pub args: LoadArgs,
    /// Results of all clients.
    pub results: Results,
    /// Number of regions that were accessed.
    pub regions: usize,
    /// Number of stores that lead those regions.
    pub stores: usize,
    /// Resource usage of the server processes.
    pub usage: Option<Value>,
}

impl Report {
    fn operations_per_second(&self) -> f64 {
        self.results.operations as f64 / self.results.elapsed.as_secs_f64().max(f64::EPSILON)
    }

    fn percentile_us(&self, percentile: f64) -> u64 {
        self.results.latency.value_at_quantile(percentile / 100.0)
    }

    /// Formats the report as JSON.
    pub fn to_json(&self) -> Value {
        json!({
            "target": self.target,
            "kind": self.kind.name(),
            "command": super::command_line(),
            "clients": self.args.clients,
            "seconds": self.results.elapsed.as_secs_f64(),
            "value_size": self.args.value_size,
            "keys": self.args.keys,
            "single_region": self.args.single_region,
            "connections": self.args.connections,
            "threads": super::threads(&self.args),
            "rate": self.args.rate,
            "unsent": self.results.unsent,
            "calls": self.results.latency.len(),
            "keys_per_call": self.kind.keys_per_call(),
            "written_user_bytes": self.results.written_bytes,
            "operations": self.results.operations,
            "ops_per_second": self.operations_per_second(),
            "p50_us": self.percentile_us(50.0),
            "p99_us": self.percentile_us(99.0),
            "p999_us": self.percentile_us(99.9),
            "max_us": self.results.latency.max(),
            "latency_us": LATENCY_PERCENTILES
                .map(|percentile| (percentile, self.percentile_us(percentile))),
            "longest_gap_us": u64::try_from(self.results.longest_gap.as_micros()).unwrap_or(u64::MAX),
            "errors": self.results.errors,
            "first_error": self.results.first_error,
            "wrong_answers": self.results.wrong,
            "failures": self.results.errors + self.results.wrong,
            "regions": self.regions,
            "stores": self.stores,
            "servers": self.usage,
        })
    }

    /// Formats the report as human-readable text.
    pub fn to_text(&self) -> String {
        let milliseconds = |percentile| self.percentile_us(percentile) as f64 / 1000.0;
        let mut text = format!(
            "{}: {:.0} {}/s  p50 {:.3} ms  p99 {:.3} ms  p99.9 {:.3} ms  {} errors  {} wrong responses\n\
             {} operations in {:.1} s by {} clients, values of {} bytes, \
             longest time without a response {:.0} ms",
            self.kind.name(),
            self.operations_per_second(),
            if self.kind.keys_per_call() > 1 {
                "keys"
            } else {
                "ops"
            },
            milliseconds(50.0),
            milliseconds(99.0),
            milliseconds(99.9),
            self.results.errors,
            self.results.wrong,
            self.results.operations,
            self.results.elapsed.as_secs_f64(),
            self.args.clients,
            self.args.value_size,
            self.results.longest_gap.as_secs_f64() * 1000.0,
        );
        if let Some(rate) = self.args.rate {
            text.push_str(&format!(
                ", {rate} calls/s scheduled, {} not sent",
                self.results.unsent
            ));
        }
        if self.regions > 0 {
            text.push_str(&format!(
                ", {} regions led by {} stores",
                self.regions, self.stores
            ));
        }
        if let Some(usage) = &self.usage {
            let resident = usage["resident_bytes"].as_array().into_iter().flatten();
            let resident: Vec<String> = resident
                .map(|bytes| output::bytes(bytes.as_u64().unwrap_or_default()))
                .collect();
            text.push_str(&format!(
                "\nservers: {:.1} us of CPU per operation, resident {}",
                usage["cpu_us_per_op"].as_f64().unwrap_or_default(),
                resident.join(", ")
            ));
        }
        if let Some(error) = &self.results.first_error {
            text.push_str(&format!("\nfirst error: {error}"));
        }
        text
    }
}
