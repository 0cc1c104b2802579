//! A node's measurements over the last day: one sample per ten seconds for the last hour, and one
//! per five minutes for the whole day. The history takes a fixed 15 KiB per node.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of measurements in each sample.
pub(crate) const FIGURES: usize = 6;

/// The measurements at one point in time. NaN marks a missing value.
pub(crate) type Moment = [f32; FIGURES];

/// The resolution and length of a history.
struct Span {
    /// Time covered by one sample.
    step: Duration,
    moments: usize,
}

/// Interval between samples in the history of the last hour.
pub(crate) const HOUR_STEP: Duration = Duration::from_secs(10);
/// Interval between samples in the history of the last day.
pub(crate) const DAY_STEP: Duration = Duration::from_secs(300);

const HOUR: Span = Span {
    step: HOUR_STEP,
    moments: 360,
};
const DAY: Span = Span {
    step: DAY_STEP,
    moments: 288,
};

/// A ring buffer of samples at one resolution.
#[derive(Clone, Debug, Default)]
struct Ring {
    /// Index of the step that the last sample covers. Steps are counted from time zero of the
    /// caller's clock.
    last: u64,
    moments: VecDeque<Moment>,
    /// Number of values averaged into each figure of the last sample.
    added: [f32; FIGURES],
}

/// A node's measurements for the last hour and the last day.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    hour: Ring,
    day: Ring,
}

impl Ring {
    fn add(&mut self, span: &Span, now: Duration, moment: &Moment) {
        let step = (now.as_millis() / span.step.as_millis()) as u64;
        if self.moments.is_empty() || step > self.last {
            // Append one sample for each step of time since the last. They begin as gaps (NaN), and
            // only the newest is filled below, so the graph shows when no values arrived.
            let steps = step.saturating_sub(self.last).clamp(1, span.moments as u64);
            let gaps = std::iter::repeat_n([f32::NAN; FIGURES], steps as usize);
            self.moments.extend(gaps);
            (self.last, self.added) = (step, [0.0; FIGURES]);
        }
        let last = self.moments.back_mut().expect("the step has a sample");
        for ((figure, added), more) in last.iter_mut().zip(&mut self.added).zip(moment) {
            // A missing value is NaN, which would turn the whole average of its step into NaN. It
            // is therefore skipped.
            if !more.is_nan() {
                *added += 1.0;
                *figure = match figure.is_nan() {
                    true => *more,
                    false => *figure + (more - *figure) / *added,
                };
            }
        }
        while self.moments.len() > span.moments {
            self.moments.pop_front();
        }
    }

    /// Returns one sample for each step of the span, oldest first. The last sample is for the step
    /// that contains `now`.
    fn until(&self, span: &Span, now: Duration) -> Vec<Moment> {
        let step = (now.as_millis() / span.step.as_millis()) as u64;
        let silent = step.saturating_sub(self.last).min(span.moments as u64) as usize;
        let known = self.moments.len().min(span.moments - silent);
        let before = span.moments - silent - known;
        let none = |count| std::iter::repeat_n([f32::NAN; FIGURES], count);
        let known = self
            .moments
            .iter()
            .skip(self.moments.len() - known)
            .copied();
        none(before).chain(known).chain(none(silent)).collect()
    }
}

impl History {
    /// Adds the measurements taken at `now`, which must not decrease.
    pub(crate) fn add(&mut self, now: Duration, moment: &Moment) {
        self.hour.add(&HOUR, now, moment);
        self.day.add(&DAY, now, moment);
    }

    /// Returns the samples of the hour up to `now`.
    pub(crate) fn hour(&self, now: Duration) -> Vec<Moment> {
        self.hour.until(&HOUR, now)
    }

    /// Returns the samples of the day up to `now`.
    pub(crate) fn day(&self, now: Duration) -> Vec<Moment> {
        self.day.until(&DAY, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_server::latency_ms;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn history_keeps_a_fixed_number_of_samples() {
        let mut history = History::default();
        for second in 0..100_000 {
            history.add(seconds(second), &[second as f32; FIGURES]);
        }
        let now = seconds(99_999);
        let (hour, day) = (history.hour(now), history.day(now));
        assert_eq!((hour.len(), day.len()), (360, 288));
        assert_eq!(history.hour.moments.len(), 360);
        // Each sample is the mean of ten seconds.
        assert!((hour[359][0] - 99_994.5).abs() < 1.0, "{}", hour[359][0]);
        assert!((hour[0][0] - 96_404.5).abs() < 1.0, "{}", hour[0][0]);
    }

    #[test]
    fn latency_without_samples_is_a_gap_and_lowers_no_mean() {
        let mut history = History::default();
        for (second, latency) in [(0, 0.0), (1, 0.002), (2, 0.0), (3, 0.004), (10, 0.0)] {
            history.add(seconds(second), &[latency_ms(latency); FIGURES]);
        }
        let hour = history.hour(seconds(10));
        assert_eq!(hour[358], [3.0; FIGURES]);
        assert!(hour[359][0].is_nan());
        assert_eq!(history.day(seconds(10))[287], [3.0; FIGURES]);
    }

    #[test]
    fn history_has_gaps_where_samples_are_missing() {
        let mut history = History::default();
        history.add(seconds(5), &[1.0; FIGURES]);
        history.add(seconds(45), &[2.0; FIGURES]);
        let hour = history.hour(seconds(65));
        let known: Vec<_> = (0..360).filter(|place| !hour[*place][0].is_nan()).collect();
        assert_eq!(known, [353, 357]);
        let later = history.hour(seconds(36_000));
        assert!(later.iter().all(|moment| moment[0].is_nan()));
        assert_eq!(later.len(), 360);
    }
}
