//! Lists the keys with a prefix. Those that have a further `/` are grouped into folders.
//!
//! A scan that ends within a folder continues after that folder, so a folder costs at most one read,
//! however many keys it has.

use maud::{Html, html};
use strata_client::Scan;
use strata_keys::text::printable;
use strata_keys::{prefix_end, successor};

use super::place::Place;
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

#[derive(Default)]
struct List {
    /// The keys that lie directly in the listed folder, and the prefixes of its subfolders.
    entries: Vec<Vec<u8>>,
    /// The key at which the folder's next page starts, or `None` if the folder has no more keys.
    next: Option<Vec<u8>>,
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
    lists.retain(|(_, _, list)| !list.entries.is_empty());
    let prefix = place.prefix.0.as_slice();
    // The page's heading already shows the prefix up to its last `/`, so that part is omitted from
    // the name of each listed key.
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

async fn read_list(call: &Call<'_>, place: &Place, is_raw: bool) -> Result<List> {
    let (prefix, range) = (place.prefix.0.as_slice(), Scan::prefix(&place.prefix.0));
    let (mut list, mut bytes) = (List::default(), 0);
    let mut start = prefix.max(&place.start.0).to_vec();
    for _ in 0..READS_MAX {
        if !strata_keys::is_before(&start, &range.end) {
            return Ok(list);
        }
        let scan = Scan {
            limit: Some(ENTRIES_MAX + 1),
            keys_only: true,
            ..Scan::range(&start, &range.end)
        };
        let mut scanned = 0;
        let visit = &mut |key: bytes::Bytes, _, _| {
            scanned += 1;
            if key < start {
                return Ok(true);
            }
            if list.entries.len() == ENTRIES_MAX || bytes >= LIST_BYTES {
                list.next = Some(start.clone());
                return Ok(false);
            }
            let folder = folder_of(&key, prefix);
            start = folder.map_or_else(|| successor(&key), prefix_end);
            let entry = folder.unwrap_or(&key);
            bytes += entry.len();
            list.entries.push(entry.to_vec());
            Ok(true)
        };
        let result = match is_raw {
            true => kv::scan_each(call, scan, visit).await,
            false => read::scan_each(call, scan, visit).await.map(drop),
        };
        match result {
            // The cluster's API v1 mode allows only raw keys. Treat that as an empty list of
            // transactional keys instead of an error, so that the page can still show the raw ones.
            Err(problem) if problem.code == Code::ApiV1Raw => return Ok(list),
            result => result?,
        }
        if list.next.is_some() || scanned <= ENTRIES_MAX {
            return Ok(list);
        }
    }
    list.next = Some(start);
    Ok(list)
}
