//! Describes a region's range in the terms of the applications that use it.

use maud::{Html, html};
use strata_diagnosis::key_names::KeyNames;
use strata_keys::text::abbreviated;
use strata_keys::{Mode, memcomparable, split_keyspace};

use super::Sight;

/// Splits a region boundary in API v2 into its kind (raw or transactional), its keyspace ID and its
/// user key. Returns `None` for a boundary in API v1.
///
/// Keys of API v2 start with `r` or `x`. So can a key of API v1, such as `rabbit`, so a boundary
/// counts as API v2 only if its second byte is zero.
fn in_keyspace(boundary: &[u8]) -> Option<(Mode, u32, Vec<u8>)> {
    let plain = memcomparable::decode_exact(boundary).filter(|plain| plain.get(1) == Some(&0))?;
    let (id, key) = split_keyspace(&plain)?;
    Some((Mode::of(&plain)?, id, key.to_vec()))
}

/// Returns a phrase such as "raw keys of keyspace shop from `a` up to `m`".
pub(super) fn describe(start: &[u8], end: &[u8], names: &KeyNames, sight: Sight) -> Html {
    if !sight.has_keys() {
        return html! { "(hidden)" };
    }
    let (first, last) = (in_keyspace(start), in_keyspace(end));
    if let (Some((mode, id, from)), Some((last_mode, last_id, to))) = (&first, &last)
        && mode == last_mode
        && (last_id == id || *last_id == id + 1 && to.is_empty())
    {
        let kind = match mode {
            Mode::Raw => "raw",
            Mode::Txn => "transactional",
        };
        let subject = format!("{kind} keys of keyspace {}", names.name(*id));
        return range(&subject, &abbreviated(from), &abbreviated(to));
    }
    // In key order, all raw keyspaces of API v2 lie right after the API v1 key `r`, and all
    // transactional ones right after `x`. For an application of API v1, a region boundary between
    // two keyspaces is therefore shown as that letter.
    let [from, to] = names.bounds(start, end, abbreviated);
    let shown = |boundary: &[u8], text| match in_keyspace(boundary) {
        Some((mode, _, key)) if key.is_empty() => abbreviated(&[mode as u8]),
        _ if boundary.is_empty() => String::new(),
        _ => text,
    };
    match (shown(start, from), shown(end, to)) {
        (from, to) if from == to && first.is_some() => html! { "keys of several keyspaces" },
        (from, to) => range("keys", &from, &to),
    }
}

/// Renders a key range as "SUBJECT from FROM up to TO", without the part for a bound that is empty.
fn range(subject: &str, from: &str, to: &str) -> Html {
    html! {
        @if from.is_empty() && to.is_empty() { "all " }
        (subject)
        @if !from.is_empty() { " from " code { (from) } }
        @if !to.is_empty() { " up to " code { (to) } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_shown_as_the_application_writes_them() {
        let names = KeyNames::new(None).with(1, "shop");
        for (start, end, expected) in [
            ("", "", "all keys"),
            ("", "r\0\0\0", "keys up to [r]"),
            ("rabbit", "<s>", "keys from [rabbit] up to [&lt;s&gt;]"),
            ("r\0\0\x02", "x\0\0\0", "keys from [r] up to [x]"),
            ("r\0\0\0", "r\0\0\x02", "keys of several keyspaces"),
            ("r\0\0\x01", "r\0\0\x02", "all raw keys of keyspace shop"),
            (
                "x\0\0\x01m",
                "x\0\0\x02",
                "transactional keys of keyspace shop from [m]",
            ),
            ("x\0\0\x01m", "", "keys from [(keyspace shop, txn) m]"),
        ] {
            let [start, end] = [start, end].map(|key| match key {
                "" => Vec::new(),
                key => memcomparable::encode(key.as_bytes()),
            });
            let text = describe(&start, &end, &names, Sight::AllKeys).into_string();
            let text = text.replace("<code>", "[").replace("</code>", "]");
            assert_eq!(text, expected);
        }
    }
}
