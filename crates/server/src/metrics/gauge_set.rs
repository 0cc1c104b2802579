//! Gauges whose labels come and go.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts};

/// Gauges, with the labels that they have.
#[derive(Clone)]
pub struct GaugeSet(GaugeVec, Arc<Mutex<Vec<Vec<String>>>>);

impl GaugeSet {
    pub(super) fn new(options: Opts, labels: &[&str]) -> prometheus::Result<Self> {
        Ok(GaugeSet(GaugeVec::new(options, labels)?, Arc::default()))
    }

    /// Sets these gauges, and removes all others. After a reset, a scrape could miss them all.
    pub(super) fn replace(&self, values: impl Iterator<Item = (Vec<String>, f64)>) {
        let mut shown = self.1.lock();
        let before = std::mem::take(&mut *shown);
        for (labels, value) in values {
            self.0.with_label_values(&labels).set(value);
            shown.push(labels);
        }
        for labels in before.iter().filter(|labels| !shown.contains(labels)) {
            let _ = self.0.remove_label_values(labels);
        }
    }
}

impl Collector for GaugeSet {
    fn desc(&self) -> Vec<&Desc> {
        self.0.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.0.collect()
    }
}
