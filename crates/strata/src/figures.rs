//! Size and load, for the lists of regions, stores and keyspaces.

use std::time::Duration;

use serde_json::{Value, json};
use strata_client::Admin;
use strata_client::internal::usage_report;
use strata_proto::stratapb::{UsageFigures, UsageReport};

use crate::args::Global;

/// The query may take `--timeout` divided by this number.
const TIMEOUT_SHARE: f64 = 5.0;

/// The headings of [`rate_cells`].
pub const RATE_COLUMNS: [&str; 2] = ["reads/s", "writes/s"];

/// Returns `None` if the cluster is too old or too slow, or the caller is not an administrator. The
/// lists are still useful without these figures.
pub async fn query(global: &Global, admin: &Admin) -> Option<UsageReport> {
    let limit = Duration::from_secs_f64(global.timeout / TIMEOUT_SHARE);
    tokio::time::timeout(limit, usage_report(admin, None))
        .await
        .ok()?
        .ok()
}

/// Formats a figure that may be unknown.
pub fn cell(figure: Option<impl ToString>) -> String {
    figure.map_or("-".to_owned(), |figure| figure.to_string())
}

pub fn rate_cells(figures: Option<&UsageFigures>) -> [String; 2] {
    [
        cell(figures.map(|figures| figures.reads_per_second)),
        cell(figures.map(|figures| figures.writes_per_second)),
    ]
}

/// Adds the rates to a JSON object. They are null if unknown.
pub fn with_rates(mut object: Value, figures: Option<&UsageFigures>) -> Value {
    object["reads_per_second"] = json!(figures.map(|figures| figures.reads_per_second));
    object["writes_per_second"] = json!(figures.map(|figures| figures.writes_per_second));
    object
}
