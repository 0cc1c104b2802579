//! Scans and range deletions, for both raw and transactional keys.

use super::space::Space;
use super::{done, pair_line};
use crate::args::{DeleteRangeArgs, Global, ListArgs, Listing, Prefix, ScanArgs};
use crate::exit::{Failure, Outcome};
use crate::{confirm, output, text};
use serde_json::json;
use strata_client::Scan;
use strata_proto::stratapb::Version1Use;

impl Prefix {
    /// Returns the range that `--prefix` selects, or `None` without that flag. `first` is the
    /// command's first argument.
    pub fn range(
        &self,
        global: &Global,
        first: Option<&str>,
        hex: bool,
    ) -> Result<Option<Scan>, Failure> {
        let Some(value) = &self.prefix else {
            return Ok(None);
        };
        let word = value.as_deref().xor(first).ok_or_else(|| {
            Failure::CommandLine("specify one prefix and no other key, as in --prefix user/".into())
        })?;
        if word.ends_with('*') {
            output::note("warning: * in a prefix is taken literally");
        }
        Ok(Some(Scan::prefix(text::key(global, word, hex)?)))
    }
}

/// Parses a range, which is given by either a prefix or its bounds.
pub fn parse(
    global: &Global,
    prefix: &Prefix,
    start: Option<&str>,
    end: Option<&str>,
    hex: bool,
) -> Result<Scan, Failure> {
    if let Some(range) = prefix.range(global, start, hex)? {
        return Ok(range);
    }
    let start = text::key(global, start.unwrap_or_default(), hex)?;
    let end = text::key(global, end.unwrap_or_default(), hex)?;
    if !end.is_empty() && end < start {
        return Err(Failure::error(
            "END precedes START: swap them (START is the lower bound, even with --reverse)",
        ));
    }
    Ok(Scan::range(start, end))
}

/// Runs `scan`.
pub async fn scan(global: &Global, space: Space<'_>, args: &ScanArgs) -> Outcome {
    let (start, end) = (args.start.as_deref(), args.end.as_deref());
    let range = parse(global, &args.prefix, start, end, space.hex)?;
    list(global, space, range, &args.listing).await
}

/// Runs `list`, whose only argument is a prefix, as for a directory.
pub async fn list_prefix(global: &Global, space: Space<'_>, args: &ListArgs) -> Outcome {
    let range = match args
        .prefix
        .range(global, args.beginning.as_deref(), space.hex)?
    {
        Some(range) => range,
        None => Scan::prefix(text::key(
            global,
            args.beginning.as_deref().unwrap_or_default(),
            space.hex,
        )?),
    };
    list(global, space, range, &args.listing).await
}

/// Prints or counts the pairs in a range.
pub async fn list(global: &Global, space: Space<'_>, range: Scan, listing: &Listing) -> Outcome {
    let scan = Scan {
        limit: listing.limit,
        reverse: listing.reverse,
        keys_only: listing.keys_only || listing.count,
        ..range.clone()
    };
    let mut count = 0u64;
    let (mut lines, mut printed) = (output::Lines::default(), Ok(()));
    let visit = |key, value| {
        count += 1;
        if printed.is_ok() && !listing.count {
            let value = (!listing.keys_only).then_some(&value);
            printed = lines.push(&pair_line(global, &key, value, space.hex));
        }
    };
    let connection = space.connect(global).await?;
    if space.is_txn {
        connection
            .read(&range, async |snapshot| {
                snapshot.scan_each(scan, visit).await
            })
            .await?;
    } else {
        connection.raw.scan_each(scan, visit).await?;
    }
    if listing.count {
        output::print(global.format, &json!({ "count": count }), || {
            count.to_string()
        })?;
    }
    if count == 0 && listing.limit != Some(0) {
        connection.hint(range).await;
    }
    printed.and(lines.flush())
}

/// Runs `delete-range`.
pub async fn delete_range(global: &Global, space: Space<'_>, args: &DeleteRangeArgs) -> Outcome {
    let (start, end) = (args.start.as_deref(), args.end.as_deref());
    let range = parse(global, &args.prefix, start, end, space.hex)?;
    delete(global, space, range, &args.prefix, args.yes).await
}

/// Deletes a range, region by region.
pub async fn delete(
    global: &Global,
    space: Space<'_>,
    range: Scan,
    prefix: &Prefix,
    is_confirmed: bool,
) -> Outcome {
    confirm(space, &range, prefix, is_confirmed)?;
    let connection = space.connect(global).await?;
    if space.is_txn {
        connection
            .txn()
            .destroy_range(&range.start, &range.end)
            .await?;
    } else {
        connection
            .raw
            .delete_range(&range.start, &range.end)
            .await?;
    }
    done(global)?;
    if space.is_txn || space.keyspace.is_some() || prefix.prefix.is_some() {
        connection.hint(range).await;
        return Ok(());
    }
    // Warn if the range may also hold transactional keys. Ignore a failed status query, because the
    // deletion has already succeeded.
    let status = connection.raw.admin().status().await;
    if status.is_ok_and(|status| status.api_v1() == Version1Use::Transactional) {
        output::note(
            "only raw keys were deleted: for transactional keys, use `strata txn delete-range`",
        );
    }
    Ok(())
}

/// Asks before a range without an end is deleted. Any redirected stream indicates a script, which
/// is never asked.
///
/// In a script, an empty prefix or two empty bounds are probably unset variables. They select every
/// key, and no undo reverses a range deletion, so they need `--yes`.
pub fn confirm(space: Space<'_>, range: &Scan, prefix: &Prefix, is_confirmed: bool) -> Outcome {
    if range.start.is_empty() && range.end.is_empty() && !is_confirmed {
        let cause = match prefix.prefix {
            Some(_) => "the prefix is empty",
            None => "START and END are empty",
        };
        return Err(Failure::CommandLine(format!(
            "{cause}: add --yes to delete all keys"
        )));
    }
    if is_confirmed || !range.end.is_empty() || !confirm::is_interactive() {
        return Ok(());
    }
    let kind = if space.is_txn { "transactional" } else { "raw" };
    let start = text::show(&range.start, space.hex);
    if !confirm::ask(&format!(
        "delete ALL {kind} keys from \"{start}\" to the last key"
    ))? {
        return Err(Failure::No("nothing was deleted".into()));
    }
    Ok(())
}
