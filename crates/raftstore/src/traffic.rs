//! Tells a rise in traffic from a steady load.
//!
//! A store that fills a link delays its own pulses. It must not take that for a bad link, or its
//! leaders would flee from one store to the next. But no fixed rate separates the two, because
//! 10 Mbit/s fills one link and is nothing on another. Traffic therefore explains a delay only if it
//! is clearly above its *usual* amount: what the link last carried without any delay.

use std::collections::VecDeque;

/// A link's traffic is measured as the bytes that it carried during this many pulses, which is
/// seven seconds. A calm link shows only that the last ten seconds were without delay, so these
/// pulses and the [`UNPROVEN_PULSES`] must fit into that time together.
const WINDOW_PULSES: usize = 70;
/// If traffic overloads a link, the delay takes a while to build up and to be measured. Even on a
/// link that looks calm, the traffic of this many recent pulses is therefore not yet recorded as an
/// amount that the link can carry.
const UNPROVEN_PULSES: usize = 20;
/// Even a steady load varies. A link's traffic of the last seven seconds therefore counts as above
/// its usual amount only if it exceeds that by more than this percentage.
const VARIATION_PERCENT_MAX: u64 = 20;
/// A short burst can fill a link and delay its pulses, although it adds little to the traffic of
/// the last seven seconds. Traffic therefore also counts as unusually high if the bytes since the
/// previous pulse exceed this multiple of the most that the link usually carries between two
/// pulses.
const BURST_FACTOR: u64 = 2;

/// The recent traffic of one link, or of a whole store.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The number of bytes in each recent interval between two pulses, newest first.
    recent: VecDeque<u64>,
    /// The usual traffic, from the last seven seconds that are known to have delayed no pulses: the
    /// total bytes, and in `usual_peak`, the most bytes between two pulses.
    usual_bytes: u64,
    usual_peak: u64,
}

impl Traffic {
    /// Records the bytes since the previous pulse, and returns whether the traffic is above its usual
    /// amount. `is_calm` says that the pulses of the last ten seconds were on time.
    pub fn record(&mut self, bytes: u64, is_calm: bool) -> bool {
        self.recent.push_front(bytes);
        self.recent.truncate(WINDOW_PULSES + UNPROVEN_PULSES);
        if is_calm {
            let proven = self.recent.iter().skip(UNPROVEN_PULSES);
            self.usual_bytes = proven.clone().sum();
            self.usual_peak = proven.copied().max().unwrap_or(0);
        }
        let current: u64 = self.recent.iter().take(WINDOW_PULSES).sum();
        current > self.usual_bytes + self.usual_bytes * VARIATION_PERCENT_MAX / 100
            || bytes > self.usual_peak * BURST_FACTOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records `bytes` of traffic at each of `pulses` pulses, and returns how many times the
    /// traffic counted as above its usual amount.
    fn rises(traffic: &mut Traffic, pulses: usize, bytes: u64, is_calm: bool) -> usize {
        let rises = (0..pulses).filter(|_| traffic.record(bytes, is_calm));
        rises.count()
    }

    #[test]
    fn load_that_a_calm_link_has_carried_explains_no_later_delay() {
        let mut traffic = Traffic::default();
        assert_eq!(rises(&mut traffic, 200, 1_000, true), 78);
        assert_eq!(rises(&mut traffic, 1_000, 1_200, false), 0);
    }

    #[test]
    fn load_that_began_with_a_delay_explains_it_for_as_long_as_both_last() {
        let mut traffic = Traffic::default();
        rises(&mut traffic, 200, 10, true);
        // For the first second of the load, the link still looks calm, because its delay has not
        // been measured yet.
        assert_eq!(rises(&mut traffic, 10, 1_000, true), 10);
        assert_eq!(rises(&mut traffic, 10_000, 1_000, false), 10_000);
    }

    #[test]
    fn burst_stands_out_from_a_heavy_load() {
        let mut traffic = Traffic::default();
        rises(&mut traffic, 200, 1_000, true);
        assert!(!traffic.record(2_000, false) && traffic.record(2_001, false));
    }

    #[test]
    fn earlier_peak_is_forgotten() {
        let mut traffic = Traffic::default();
        rises(&mut traffic, 200, 1_000_000, true);
        rises(&mut traffic, 120, 0, true);
        assert!(traffic.record(1_000, false));
    }
}
