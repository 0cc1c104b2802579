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
    /// Number of measurements averaged into the last sample.
    added: f32,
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
        if self.moments.is_empty() {
            self.last = step;
        } else if step > self.last {
            // Fill the missed steps with gaps.
            let missed = (step - self.last - 1).min(span.moments as u64);
            let gap = std::iter::repeat_n([f32::NAN; FIGURES], missed as usize);
            self.moments.extend(gap);
            self.last = step;
        } else if let Some(last) = self.moments.back_mut() {
            self.added += 1.0;
            for (figure, more) in last.iter_mut().zip(moment) {
                *figure += (more - *figure) / self.added;
            }
            return;
        }
        self.moments.push_back(*moment);
        self.added = 1.0;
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
