//! Gauges whose labels come and go.

use parking_lot::Mutex;
use prometheus::GaugeVec;

/// Gauges, with the labels that they have.
pub(super) struct GaugeSet(GaugeVec, Mutex<Vec<Vec<String>>>);

impl From<GaugeVec> for GaugeSet {
    fn from(gauges: GaugeVec) -> Self {
        GaugeSet(gauges, Mutex::default())
    }
}

impl GaugeSet {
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
