//! Lists the keys with a prefix. Those that have a further `/` are grouped into folders.
//!
//! A scan that ends within a folder continues after that folder, so a folder costs at most one read,
//! however many keys it has.

use maud::{Html, html};
use strata_client::Scan;
use strata_keys::text::printable;
use strata_keys::{is_before, prefix_end, range_contains, successor};

use super::place::{Key, Place};
use crate::problem::{Code, Result};
use crate::route::{Call, kv, read};

/// Maximum number of keys and subfolders that the key browser lists on one page of a folder. Raw
/// and transactional keys have separate lists, each with this limit.
const ENTRIES_MAX: usize = 100;
/// The key browser ends a list of a folder's keys and subfolders once their names have this total
/// size. The rest follows on the next page.
const LIST_BYTES: usize = 32 << 10;
/// Maximum number of scans with which the key browser reads one list of a folder's keys. Each scan
/// returns up to one key more than a list holds.
const READS_MAX: usize = 20;

struct List {
    /// The keys that lie directly in the listed folder, and the prefixes of its subfolders.
    entries: Vec<Vec<u8>>,
    /// The `start` of the folder's next page, or `None` if the folder has no more keys.
    next: Option<Vec<u8>>,
    /// The `end` of the previous page, or `None` if this is the first page.
    previous: Option<Vec<u8>>,
}

pub(super) async fn list(call: &Call<'_>, place: &Place) -> Result<Html> {
    let mut lists = Vec::new();
    // Raw keys have no earlier versions, so a page for an earlier time lists only transactional
    // keys, whichever kind was requested.
    if place.kind != "raw" || !place.at.is_empty() {
        lists.push((
            "Transactional keys",
            "txn",
            read_list(call, place, false).await?,
        ));
    }
    if place.kind != "txn" && place.at.is_empty() {
        lists.push(("Raw keys", "raw", read_list(call, place, true).await?));
    }
    lists.retain(|(_, _, list)| {
        !list.entries.is_empty() || list.previous.is_some() || list.next.is_some()
    });
    let prefix = place.prefix.0.as_slice();
    // The page's heading already shows the prefix up to its last `/`, so that part is omitted from
    // the name of each listed key.
    let shared = prefix
        .iter()
        .rposition(|byte| *byte == b'/')
        .map_or(0, |slash| slash + 1);
    Ok(html! {
        (place.tabs())
        @if lists.is_empty() {
            p.quiet {
                "There are no such keys in " (place.space())
                @if call.user.is_some() { " that you may read" }
                ". Other keyspaces have their own keys."
                @if !place.at.is_empty() { " Raw keys have no earlier versions, so only the present lists them." }
            }
        }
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
            @let link = |bound, key| place.link(&[("prefix", prefix), (bound, key), ("kind", kind.as_bytes())]);
            p.pages {
                @if let Some(end) = &list.previous { a rel="prev" href=(link("end", end)) { "Previous page" } }
                @if let Some(start) = &list.next { a rel="next" href=(link("start", start)) { "Next page" } }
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

/// Reads the entries from the page's `start` on, or else those before its `end`.
async fn read_list(call: &Call<'_>, place: &Place, is_raw: bool) -> Result<List> {
    let (prefix, reverse) = (place.prefix.0.as_slice(), !place.end.0.is_empty());
    // The range of the keys that are not listed yet.
    let mut start = [prefix, &place.start.0].concat();
    let mut end = match reverse {
        true => [prefix, &place.end.0].concat(),
        false => prefix_end(prefix),
    };
    let (mut entries, mut bytes, mut has_more) = (Vec::new(), 0, false);
    for _ in 0..READS_MAX {
        if !is_before(&start, &end) {
            break;
        }
        let scan = Scan {
            limit: Some(ENTRIES_MAX + 1),
            keys_only: true,
            reverse,
            ..Scan::range(&start, &end)
        };
        let is_continued = has_more || reverse || !place.start.0.is_empty();
        let (mut scanned, mut is_full) = (0, false);
        let visit = &mut |key: bytes::Bytes, _, _| {
            scanned += 1;
            if !range_contains(&start, &end, &key) {
                return Ok(true);
            }
            is_full = entries.len() == ENTRIES_MAX || bytes >= LIST_BYTES;
            if is_full {
                return Ok(false);
            }
            let folder = folder_of(&key, prefix);
            let entry = folder.unwrap_or(&key);
            match reverse {
                true => end = entry.to_vec(),
                false => start = folder.map_or_else(|| successor(&key), prefix_end),
            }
            bytes += entry.len();
            entries.push(entry.to_vec());
            Ok(true)
        };
        let result = match is_raw {
            true => kv::scan_each(call, scan, visit).await,
            false => read::scan_each(call, scan, visit).await.map(drop),
        };
        match result {
            // The cluster's API v1 mode allows only raw keys. Treat that as an empty list of
            // transactional keys instead of an error, so that the page can still show the raw ones.
            Err(problem) if problem.code == Code::ApiV1Raw => break,
            // The list has skipped a folder, and no grant lies beyond it.
            Err(problem) if problem.code == Code::Denied && is_continued => {
                has_more = false;
                break;
            }
            result => result?,
        }
        has_more = is_full || scanned > ENTRIES_MAX && is_before(&start, &end);
        if is_full || !has_more {
            break;
        }
    }
    entries.sort();
    let given = |key: &Key| (!key.0.is_empty()).then(|| key.0.clone());
    let further = |key: &[u8]| has_more.then(|| key.trim_prefix(prefix).to_vec());
    let (previous, next) = match reverse {
        true => (further(&end), given(&place.end)),
        false => (given(&place.start), further(&start)),
    };
    Ok(List {
        entries,
        next,
        previous,
    })
}
