//! The key heat map: one small image for reads and one for writes. Time runs from left to right and
//! keys from top to bottom. A caption names the busiest keys.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Markup, html};

use super::lasting;
use crate::findings::key_text::shown;
use crate::http::plot::short;
use crate::load::PERIOD;
use crate::overview::{BusyKeys, KeyMap};

/// The evenly spaced stops of the colour gradient, from no traffic to the most traffic.
const COLOURS: [[u8; 3]; 6] = [
    [16, 20, 24],
    [66, 10, 104],
    [147, 38, 103],
    [221, 81, 58],
    [252, 165, 10],
    [252, 255, 164],
];
/// Number of shades from one colour stop to the next.
const SHADES: usize = 8;
const PALETTE: usize = (COLOURS.len() - 1) * SHADES + 1;

/// The caption names the busiest range if it has at least this percentage of the traffic.
const BUSY_PERCENT: f32 = 10.0;

/// Renders the heat maps of client reads and writes.
pub(super) fn busy_keys(keys: &BusyKeys) -> Markup {
    let counts = keys.map.cells.iter().flatten().flatten();
    html! {
        @if counts.copied().any(|count| count > 0) {
            div.keys {
                (picture("read", &keys.map, 0))
                (picture("written", &keys.map, 1))
            }
        } @else {
            p.quiet { "There has been little or no client traffic." }
        }
    }
}

fn picture(word: &str, map: &KeyMap, kind: usize) -> Markup {
    let rows = &map.cells[kind];
    let periods = rows.first().map_or(0, Vec::len);
    let highest = rows.iter().flatten().copied().max().unwrap_or(0);
    let at_once = (0..periods).map(|period| rows.iter().map(|row| row[period]).sum::<u64>());
    let most = at_once.max().unwrap_or(0) as f32 / PERIOD.as_secs_f32();
    let caption = caption(map, rows);
    let span = lasting((PERIOD * periods as u32).as_millis() as u64);
    html! {
        figure {
            figcaption { "keys " (word) " " b { "up to " (short(most)) "/s" } }
            @if let Some(png) = png(rows, periods, highest) {
                img alt=(caption) src=(format!("data:image/png;base64,{}", STANDARD.encode(png)));
            }
            p.range { "last " (span) ", " (caption) }
        }
    }
}

/// Describes the key range shown and its busiest part.
fn caption(map: &KeyMap, rows: &[Vec<u64>]) -> String {
    let sums: Vec<u64> = rows.iter().map(|row| row.iter().sum()).collect();
    let all: u64 = sums.iter().sum();
    let busiest = (0..sums.len()).max_by_key(|row| sums[*row]);
    let (Some(busiest), Some(first), Some(last)) = (busiest, map.starts.first(), map.starts.last())
    else {
        return "no key".to_owned();
    };
    let range = format!("from {} at the top to {}", shown(first), shown(last));
    let percent = match all {
        0 => 0.0,
        all => sums[busiest] as f32 / all as f32 * 100.0,
    };
    if percent < BUSY_PERCENT {
        return format!("{range}; no range stands out");
    }
    let until = match map.starts.get(busiest + 1) {
        Some(next) => format!("up to {}", shown(next)),
        None => "on".to_owned(),
    };
    let from = shown(&map.starts[busiest]);
    format!("{range}; {percent:.0} % for keys from {from} {until}")
}

/// Encodes a PNG with one pixel per range and period. Returns `None` if there is nothing to draw.
fn png(rows: &[Vec<u64>], periods: usize, highest: u64) -> Option<Vec<u8>> {
    let mut file = Vec::new();
    let mut encoder = png::Encoder::new(&mut file, periods as u32, rows.len() as u32);
    encoder.set_color(png::ColorType::Indexed);
    encoder.set_depth(png::BitDepth::Eight);
    encoder.set_palette(palette());
    let pixels: Vec<u8> = rows
        .iter()
        .flatten()
        .map(|count| shade(*count, highest))
        .collect();
    let mut writer = encoder.write_header().ok()?;
    writer.write_image_data(&pixels).ok()?;
    writer.finish().ok()?;
    Some(file)
}

/// Returns a palette index on a logarithmic scale, so that light traffic is still visible.
fn shade(count: u64, highest: u64) -> u8 {
    if count == 0 {
        return 0;
    }
    let share = (count as f64).ln_1p() / (highest as f64).ln_1p();
    (share * (PALETTE - 1) as f64).round().max(1.0) as u8
}

fn palette() -> Vec<u8> {
    let between = |place: usize| {
        let (from, part) = (place / SHADES, place % SHADES);
        let to = (from + 1).min(COLOURS.len() - 1);
        (0..3).map(move |colour| {
            let (low, high) = (COLOURS[from][colour], COLOURS[to][colour]);
            ((usize::from(low) * (SHADES - part) + usize::from(high) * part) / SHADES) as u8
        })
    };
    (0..PALETTE).flat_map(between).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use strata_proto::stratapb::{KeyLoad, KeyRangeLoad};

    #[test]
    fn heat_map_matches_its_caption() {
        let mut keys = BusyKeys::default();
        assert!(
            busy_keys(&keys)
                .into_string()
                .contains("little or no client traffic")
        );
        let ranges = (0..300).map(|place| KeyRangeLoad {
            first_key: format!("<b>{place:03}").into(),
            last_key: format!("<b>{place:03}").into(),
            reads: if place == 7 { 900 } else { 1 },
            writes: 0,
        });
        let load = KeyLoad {
            period: 1,
            ranges: ranges.collect(),
        };
        keys.add(Duration::ZERO, 1, &load);
        keys.refresh();
        let rendered = busy_keys(&keys).into_string();
        assert_eq!(rendered.matches("<img").count(), 2, "{rendered}");
        assert!(
            rendered.contains("% for keys from &lt;b&gt;007 up to &lt;b&gt;"),
            "{rendered}"
        );
        assert!(rendered.len() < 40_000, "{}", rendered.len());
        let rows = &keys.map.cells[0];
        let file = png(rows, 1, 900).unwrap();
        let mut reader = png::Decoder::new(std::io::Cursor::new(file))
            .read_info()
            .unwrap();
        let mut pixels = vec![0; reader.output_buffer_size().unwrap()];
        reader.next_frame(&mut pixels).unwrap();
        let most = pixels
            .iter()
            .filter(|pixel| usize::from(**pixel) == PALETTE - 1);
        assert_eq!(most.count(), 1);
        assert_eq!(
            pixels.iter().filter(|pixel| **pixel > 0).count(),
            rows.len()
        );
    }
}
