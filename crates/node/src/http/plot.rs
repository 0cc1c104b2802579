//! Renders a time series as a small plot, whose vertical axis runs from zero to the highest value.

use maud::{Html, html};

use strata_server::latency_ms;

/// Maximum number of points per line. More would not be visible.
const POINTS_MAX: usize = 120;
const WIDTH: usize = 300;
const HEIGHT: f32 = 60.0;

/// Plots `values`, in which NaN marks missing data. They cover the duration `span`. The caption
/// has the latest one if its source `is_current`.
pub(super) fn plot(name: &str, unit: &str, span: &str, is_current: bool, values: &[f32]) -> Html {
    let step = values.len().div_ceil(POINTS_MAX).max(1);
    let highest_of = |piece: &[f32]| piece.iter().copied().fold(f32::NAN, f32::max);
    let points: Vec<f32> = values.chunks(step).map(highest_of).collect();
    let highest = highest_of(&points);
    let last = values
        .iter()
        .rev()
        .take(step.max(3))
        .find(|value| is_current && !value.is_nan());
    let top = if highest > 0.0 { highest } else { 1.0 };
    let in_unit = |value: f32| format!("{} {unit}", short(value)).replace(" /", "/");
    let now = last.map_or("unknown".to_owned(), |last| in_unit(*last));
    html! {
        figure {
            figcaption { (name) " " b { (now) } }
            div.plot {
                div.values { span { (in_unit(top)) } }
                svg viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) aria-hidden="true" preserveAspectRatio="none" {
                    @for line in lines(&points, top) {
                        polyline points=(line) {}
                    }
                }
                (time_axis(span))
            }
        }
    }
}

/// Labels a horizontal axis that covers the duration `span`.
pub(super) fn time_axis(span: &str) -> Html {
    html! { div.axis { span { (span) " ago" } span { "now" } } }
}

/// Returns one polyline for each run of points without a gap.
fn lines(points: &[f32], top: f32) -> Vec<String> {
    let places = points.len().max(2) - 1;
    let at = |place: usize, value: f32| {
        let (x, y) = (place * WIDTH / places, HEIGHT - value / top * HEIGHT);
        format!("{x},{y:.0}")
    };
    let placed: Vec<(usize, f32)> = points.iter().copied().enumerate().collect();
    let stretches = placed.split(|(_, value)| value.is_nan());
    let stretches = stretches.filter(|stretch| !stretch.is_empty());
    stretches
        .map(|stretch| {
            let points = stretch.iter().map(|(place, value)| at(*place, *value));
            let mut points: Vec<String> = points.collect();
            if let [(place, value)] = stretch {
                // Add a second point, because a line with a single point would be invisible.
                points.push(at(*place + 1, *value));
            }
            points.join(" ")
        })
        .collect()
}

/// Formats a latency that a node has reported.
pub(super) fn latency(seconds: f64) -> String {
    match latency_ms(seconds) {
        ms if ms.is_nan() => "?".to_owned(),
        ms => format!("{} ms", short(ms)),
    }
}

/// Formats a number for display, with fewer decimals for larger values.
pub(super) fn short(value: f32) -> String {
    match value {
        value if value.is_nan() => "unknown".to_owned(),
        value if value >= 100.0 || value == 0.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plot_handles_gaps_missing_data_and_long_series() {
        let rendered =
            plot("calls", "ms", "60 min", true, &[1.0, 2.0, f32::NAN, 4.0]).into_string();
        assert_eq!(rendered.matches("<polyline").count(), 2, "{rendered}");
        assert!(
            rendered.contains("<span>4.00 ms</span>") && rendered.contains("60 min ago"),
            "{rendered}"
        );
        let none = plot("calls", "ms", "60 min", true, &[f32::NAN; 360]).into_string();
        assert!(none.contains("unknown") && !none.contains("NaN"), "{none}");
        let long = plot("calls", "", "24 h", true, &vec![1.0; 100_000]).into_string();
        assert!(long.len() < 2000, "{}", long.len());
    }
}
