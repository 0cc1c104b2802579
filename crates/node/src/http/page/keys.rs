//! The heat maps of reads and writes, by prefix and by key range. Time runs from left to right. Each
//! band is a small image with a label, and a caption names the busiest keys.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Html, html};
use strata_diagnosis::key_names::{KeyNames, UserKey};

use super::lasting;
use crate::http::plot::{short, time_axis};
use crate::overview::{BusyKeys, KeyMap, PrefixMap};
use strata_server::load::PERIOD;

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

/// The caption names the busiest keys if they have at least this percentage of the traffic.
const BUSY_PERCENT: f32 = 10.0;
/// Maximum number of labels in the map of key ranges.
const BANDS_MAX: usize = 12;
/// The titles of the maps, in the order of their counts.
const KINDS: [&str; 2] = ["keys read", "keys written"];

/// Adjacent rows of a map that share a label.
struct Band<'a> {
    label: String,
    rows: &'a [Vec<u64>],
}

/// Renders the heat maps of client reads and writes.
pub(super) fn busy_keys(keys: &BusyKeys, names: &KeyNames) -> Html {
    html! {
        @if keys.prefixes.values().any(|counts| total(counts) > 0) {
            div.columns { @for kind in 0..KINDS.len() { (by_prefix(&keys.prefixes, kind, names)) } }
            details #ranges {
                summary { "By key range" }
                div.columns { @for kind in 0..KINDS.len() { (by_range(&keys.map, kind, names)) } }
            }
        } @else {
            p.quiet { "There has been little or no client traffic." }
        }
    }
}

fn total(rows: &[Vec<u64>]) -> u64 {
    rows.iter().flatten().sum()
}

fn percent(part: u64, all: u64) -> f32 {
    (part as f32 / all.max(1) as f32 * 100.0).round()
}

fn by_prefix(map: &PrefixMap, kind: usize, names: &KeyNames) -> Html {
    let mut bands = Vec::new();
    // An application may have several rows, which share their first name.
    let mut applications = BTreeMap::<UserKey, u64>::new();
    for (prefix, counts) in map {
        let rows = std::slice::from_ref(&counts[kind]);
        *applications.entry(prefix.prefix(1)).or_default() += total(rows);
        let label = match prefix.is_empty() {
            true => "(other keys)".to_owned(),
            false => names.key(prefix),
        };
        bands.push(Band { label, rows });
    }
    let all: u64 = applications.values().sum();
    applications.retain(|prefix, count| !prefix.is_empty() && percent(*count, all) >= BUSY_PERCENT);
    // Applications may also share their first name, so prefer a row that has most of the traffic.
    let mut rows = map
        .iter()
        .map(|(prefix, counts)| (prefix.clone(), counts[kind].iter().sum::<u64>()));
    let main_row = rows.find(|(prefix, count)| !prefix.is_empty() && *count > all / 2);
    let busiest = main_row.or_else(|| applications.into_iter().max_by_key(|(_, count)| *count));
    let caption = match &busiest {
        Some((prefix, count)) => html! {
            "Busiest prefix: " b { bdi { (names.key(prefix)) } } ", with " (percent(*count, all)) " %."
        },
        None => html! { "No prefix stands out." },
    };
    picture(KINDS[kind], &bands, caption)
}

fn by_range(map: &KeyMap, kind: usize, names: &KeyNames) -> Html {
    let rows = &map.cells[kind];
    let start = |row: usize| names.key(&UserKey::decode(&map.starts[row], map.spaces[row]));
    let step = rows.len().div_ceil(BANDS_MAX).max(1);
    let bands = rows.chunks(step).enumerate().map(|(band, rows)| Band {
        label: format!("from {}", start(band * step)),
        rows,
    });
    let busiest = rows
        .chunks(1)
        .map(total)
        .enumerate()
        .max_by_key(|(_, count)| *count);
    let caption = match busiest.map(|(row, count)| (row, percent(count, total(rows)))) {
        Some((row, share)) if share >= BUSY_PERCENT => html! {
            "Busiest range: from " b { bdi { (start(row)) } }
            @if row + 1 < rows.len() { " up to " bdi { (start(row + 1)) } }
            ", with " (share) " %."
        },
        _ => html! { "No range stands out." },
    };
    picture(KINDS[kind], &Vec::from_iter(bands), caption)
}

fn picture(title: &str, bands: &[Band<'_>], caption: Html) -> Html {
    let rows = || bands.iter().flat_map(|band| band.rows);
    let periods = rows().next().map_or(0, Vec::len);
    let highest = rows().flatten().copied().max().unwrap_or(0);
    let all: u64 = rows().flatten().sum();
    let at_once = (0..periods).map(|period| rows().map(|row| row[period]).sum::<u64>());
    let most = at_once.max().unwrap_or(0);
    let rate = |count: u64| format!("{}/s", short(count as f32 / PERIOD.as_secs_f32()));
    let scale = [Vec::from_iter(0..=100)];
    html! {
        figure {
            figcaption { (title) " " b { "up to " (rate(most)) } }
            p { (caption) }
            div.heat {
                @for band in bands {
                    bdi { (band.label) }
                    (image(band.rows, highest))
                    span { (percent(total(band.rows), all)) " %" }
                }
                (time_axis(&lasting((PERIOD * periods as u32).as_millis() as u64)))
            }
            div.scale { (rate(0)) (image(&scale, 100)) (rate(highest)) }
        }
    }
}

fn image(rows: &[Vec<u64>], highest: u64) -> Html {
    let file = png(rows, rows.first().map_or(0, Vec::len), highest).unwrap_or_default();
    html! { img alt="" src=(format!("data:image/png;base64,{}", STANDARD.encode(file))); }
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

/// Returns a palette index on a square-root scale, so that light traffic is visible but dark.
fn shade(count: u64, highest: u64) -> u8 {
    if count == 0 {
        return 0;
    }
    let share = (count as f64 / highest as f64).sqrt();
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
    fn caption_names_the_busiest_row_or_else_its_application() {
        for (reads, caption) in [
            ([90, 5, 5], "app-a/</bdi></b>, with 90 %"),
            ([35, 25, 40], "app-</bdi></b>, with 60 %"),
        ] {
            let prefixes =
                ["app-a/", "app-b/", "web/"].map(|key| UserKey::decode(key.as_bytes(), None));
            let map = prefixes
                .into_iter()
                .zip(reads.map(|count| [vec![count], vec![0]]))
                .collect();
            let rendered = by_prefix(&map, 0, &KeyNames::new(None)).into_string();
            assert!(rendered.contains(caption), "{rendered}");
        }
    }

    #[test]
    fn heat_map_matches_its_caption() {
        let mut keys = BusyKeys::default();
        let names = KeyNames::new(None);
        assert!(
            busy_keys(&keys, &names)
                .into_string()
                .contains("little or no client traffic")
        );
        let ranges = (0..300).map(|place| KeyRangeLoad {
            space: None,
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
        let rendered = busy_keys(&keys, &names).into_string();
        for text in [
            "prefix: <b><bdi>&lt;b&gt;</bdi></b>, with 100 %",
            "range: from <b><bdi>&lt;b&gt;007<",
            "<bdi>from &lt;b&gt;000</bdi><img",
            "No prefix stands out",
        ] {
            assert!(rendered.contains(text), "{text}: {rendered}");
        }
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
