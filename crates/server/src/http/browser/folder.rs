//! Lists the keys with a prefix. Those that have a further `/` are grouped into folders.
//!
//! A scan that ends within a folder continues after that folder, so a folder costs at most one read,
//! however many keys it has.

use maud::{Markup, html};
use serde::Deserialize;
use strata_keys::text::printable;
use strata_keys::{prefix_end, successor};

use super::place::Place;
use super::viewer::{Data, Problem, Viewer};

/// Maximum number of entries in a list.
const ENTRIES_MAX: usize = 100;
/// A list ends with the entry that reaches this total size.
const LIST_BYTES: usize = 32 << 10;
/// Maximum number of scans for a list. Each returns up to the API's default of 100 keys.
pub(super) const READS_MAX: usize = 20;

#[derive(Deserialize)]
struct Scanned {
    items: Vec<Item>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct Item {
    key: Data,
}

#[derive(Default)]
struct List {
    /// The keys, and the prefixes of the folders.
    entries: Vec<Vec<u8>>,
    /// The start of the next page, if there may be one.
    next: Option<Vec<u8>>,
}

pub(super) async fn list(viewer: &Viewer, place: &Place) -> Result<Markup, Problem> {
    let mut lists = Vec::new();
    // Raw keys have no earlier versions.
    if place.kind != "raw" || !place.at.is_empty() {
        lists.push((
            "Transactional keys",
            "txn",
            read(viewer, place, "txn").await?,
        ));
    }
    if place.kind != "txn" && place.at.is_empty() {
        lists.push(("Raw keys", "raw", read(viewer, place, "kv").await?));
    }
    lists.retain(|(_, _, list)| !list.entries.is_empty());
    let prefix = place.prefix.0.as_slice();
    // Names are shown without the folders that the heading has.
    let shared = prefix
        .iter()
        .rposition(|byte| *byte == b'/')
        .map_or(0, |slash| slash + 1);
    Ok(html! {
        (place.tabs())
        @if lists.is_empty() { p.quiet { "There are no keys here that you may read." } }
        @for (title, kind, list) in lists {
            h2 { (title) }
            ul.entries {
                @for entry in &list.entries {
                    @let name = printable(if entry.len() > shared { &entry[shared..] } else { entry });
                    @if folder_of(entry, prefix).is_some() {
                        li.folder { a href=(place.folder_link(entry)) { (name) } }
                    } @else {
                        li { a href=(place.link(&[("key", entry), ("kind", kind.as_bytes())])) { (name) } }
                    }
                }
            }
            @if let Some(start) = &list.next {
                p { a rel="next" href=(place.link(&[("prefix", prefix), ("start", start), ("kind", kind.as_bytes())])) { "Next page" } }
            }
        }
    })
}

/// Returns the folder directly below `prefix` that contains `key`, if there is one.
pub(super) fn folder_of<'a>(key: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let slash = key
        .strip_prefix(prefix)?
        .iter()
        .position(|byte| *byte == b'/')?;
    Some(&key[..=prefix.len() + slash])
}

async fn read(viewer: &Viewer, place: &Place, route: &str) -> Result<List, Problem> {
    let prefix = place.prefix.0.as_slice();
    let (mut list, mut start, mut bytes) = (List::default(), place.start.0.clone(), 0);
    for _ in 0..READS_MAX {
        let parameters = [
            ("prefix", prefix),
            ("start", &start),
            ("keys_only", b"true"),
        ];
        let scanned: Scanned = match viewer.json(route, place, &parameters).await {
            // The cluster has ruled out transactional keys here, but it may have raw ones.
            Err(problem) if problem.code == "api-v1-raw" => return Ok(list),
            result => result?,
        };
        for item in scanned.items {
            let key = item.key.bytes();
            if key < start {
                continue;
            }
            if list.entries.len() == ENTRIES_MAX || bytes >= LIST_BYTES {
                list.next = Some(start);
                return Ok(list);
            }
            let folder = folder_of(&key, prefix);
            start = folder.map_or_else(|| successor(&key), prefix_end);
            let entry = folder.unwrap_or(&key);
            bytes += entry.len();
            list.entries.push(entry.to_vec());
        }
        if scanned.next.is_none() {
            return Ok(list);
        }
    }
    list.next = Some(start);
    Ok(list)
}
