//! Displays an archive's contents and a command's progress.

use indicatif::ProgressBar;
use parking_lot::Mutex;
use serde_json::{Value, json};
use strata_backup::archive::{Summary, version};
use strata_backup::{
    Added, Change, Differences, Overwritten, Progress, Selection, Space, Stage, keyspace_name,
};
use strata_proto::stratapb::ArchiveHeader;

use crate::commands::scheduling::api_v1_name;
use crate::{confirm, output, progress, text};

/// Maximum number of missing ranges in the text output. The JSON output lists all of them.
const RANGES_SHOWN_MAX: usize = 20;
/// Maximum number of differing keys in the text output.
const KEYS_SHOWN_MAX: usize = 50;

/// A progress bar for each stage.
#[derive(Default)]
pub struct StageBar(Mutex<Option<ProgressBar>>);

impl StageBar {
    fn replace(&self, bar: Option<ProgressBar>) {
        let mut current = self.0.lock();
        if let Some(old) = std::mem::replace(&mut *current, bar) {
            old.finish_and_clear();
        }
    }

    pub fn clear(&self) {
        self.replace(None);
    }
}

impl Progress for StageBar {
    fn begin(&self, stage: Stage, total_bytes: Option<u64>) {
        self.clear();
        self.replace(Some(progress::bar(total_bytes).with_message(match stage {
            Stage::Reading => "reading",
            Stage::Verifying => "verifying",
            Stage::Writing => "writing",
            Stage::Comparing => "comparing",
        })));
    }

    fn warn(&self, line: &str) {
        output::note(&format!("warning: {line}"));
    }

    fn note(&self, line: &str) {
        self.clear();
        output::note(line);
    }

    fn note_for_script(&self, line: &str) {
        if !confirm::is_interactive() {
            self.note(line);
        }
    }

    fn advance(&self, bytes: u64) {
        if let Some(bar) = &*self.0.lock() {
            bar.inc(bytes);
        }
    }
}

fn json_name(space: Space) -> &'static str {
    match space {
        Space::TxnV1 => "txn_v1",
        Space::TxnV2 => "txn_v2",
        Space::RawV1 => "raw_v1",
        Space::RawV2 => "raw_v2",
    }
}

fn only_keyspace(header: &ArchiveHeader) -> Option<&str> {
    keyspace_name(header, header.keyspace_id?)
}

fn grants(header: &ArchiveHeader) -> u64 {
    let users = header.users.iter();
    users.map(|user| user.grants.len() as u64).sum()
}

pub fn restored_json(summary: &Summary, added: Added) -> Value {
    let mut json = json(summary);
    json["added_users"] = added.users.into();
    json["added_grants"] = added.grants.into();
    json["added_quotas"] = added.quotas.into();
    json
}

pub fn added_text(added: Added) -> String {
    let quotas = match added.quotas {
        0 => String::new(),
        count => format!(", and {}", output::count(count, "quota")),
    };
    format!(
        "{} and {} added{quotas}",
        output::count(added.users, "user"),
        output::count(added.grants, "grant")
    )
}

pub fn json(summary: &Summary) -> Value {
    let header = &summary.header;
    let spaces = Space::ALL
        .iter()
        .zip(&summary.totals)
        .map(|(space, totals)| {
            let checksum = format!("{:016x}", totals.checksum);
            let totals =
                json!({ "keys": totals.pairs, "bytes": totals.bytes, "checksum": checksum });
            (json_name(*space).to_owned(), totals)
        });
    let missing = header.missing.iter().map(|range| {
        json!({ "start": text::to_json(&range.start_key, false), "end": text::to_json(&range.end_key, false) })
    });
    json!({
        "archive_id": format!("{:016x}", header.id),
        "format": version(header),
        "cluster_id": header.cluster_id,
        "created_ms": header.created_ms,
        "timestamp": (!header.salvaged).then_some(header.timestamp),
        "api_v1": api_v1_name(header.api_v1()),
        "prefix": text::to_json(&header.prefix, false),
        "keyspace": only_keyspace(header),
        "keyspaces": header.keyspaces.len(),
        "users": header.users.len(),
        "grants": grants(header),
        "quotas": header.quotas.len(),
        "without_raw": header.without_raw,
        "backdated": header.is_backdated,
        "salvaged": header.salvaged,
        "missing_ranges": Vec::from_iter(missing),
        "keys": summary.total().pairs,
        "bytes": summary.total().bytes,
        "archive_bytes": summary.archive_bytes,
        "spaces": serde_json::Map::from_iter(spaces),
    })
}

/// Describes an archive, without its totals.
fn heading(header: &ArchiveHeader, archive_bytes: u64) -> String {
    let created = i64::try_from(header.created_ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let created = created.map_or("an unknown time".into(), |time| {
        time.strftime("%F %T UTC").to_string()
    });
    // An archive of one keyspace does not record the mode.
    let mode = match header.keyspace_id {
        Some(_) => String::new(),
        None => format!("; API v1 is {}", api_v1_name(header.api_v1())),
    };
    let mut lines = vec![format!(
        "archive {:016x} of cluster {}, created {created}: {}{mode}",
        header.id,
        header.cluster_id,
        output::bytes(archive_bytes),
    )];
    if !header.keyspaces.is_empty() || !header.users.is_empty() {
        lines.push(format!(
            "{}, {} and {}",
            output::count(header.keyspaces.len() as u64, "keyspace"),
            output::count(header.users.len() as u64, "user"),
            output::count(grants(header), "grant"),
        ));
    }
    if let Some(name) = only_keyspace(header) {
        lines.push(format!("only keyspace {name}"));
    }
    if !header.prefix.is_empty() {
        lines.push(format!(
            "only keys that start with \"{}\"",
            text::escape(&header.prefix)
        ));
    }
    if header.without_raw {
        lines.push(format!(
            "only transactional keys, as of timestamp {}",
            header.timestamp
        ));
    }
    if header.is_backdated {
        lines.push(
            "BACKDATED: the backup ran later, but a lock kept it from including later transactions"
                .into(),
        );
    }
    if header.salvaged {
        lines.push("SALVAGED: it may lack the latest writes, and hold unacknowledged writes or partial transactions".into());
    }
    let bound = |key: &[u8], open: &str| match key {
        [] => open.to_owned(),
        key => format!("\"{}\"", text::escape(key)),
    };
    for range in header.missing.iter().take(RANGES_SHOWN_MAX) {
        let (start, end) = (
            bound(&range.start_key, "the first key"),
            bound(&range.end_key, "the end"),
        );
        lines.push(format!("missing: from {start} to {end}"));
    }
    if let Some(more @ 1..) = header.missing.len().checked_sub(RANGES_SHOWN_MAX) {
        lines.push(format!(
            "missing: {more} more, which `strata backup verify --format json` lists"
        ));
    }
    lines.join("\n")
}

pub fn text(summary: &Summary) -> String {
    let rows = Space::ALL.iter().zip(&summary.totals);
    let rows = rows.map(|(space, totals)| {
        vec![
            space.to_string(),
            totals.pairs.to_string(),
            output::bytes(totals.bytes),
        ]
    });
    format!(
        "{}\n\n{}",
        heading(&summary.header, summary.archive_bytes),
        output::table(&["DATA", "KEYS", "SIZE"], &Vec::from_iter(rows))
    )
}

fn counts(found: &Differences) -> [(&'static str, u64); 4] {
    [
        ("added_keys", found.added),
        ("changed_keys", found.changed),
        ("deleted_keys", found.deleted),
        ("unchanged_keys", found.unchanged),
    ]
}

fn skipped(done: &Overwritten) -> u64 {
    sum(done, |found| found.skipped)
}

pub fn sum(done: &Overwritten, count: fn(Differences) -> u64) -> u64 {
    done.differences.map(count).iter().sum()
}

pub fn locks_line(done: &Overwritten) -> Option<String> {
    let locks = sum(done, |found| found.locks);
    (locks > 0).then(|| format!("{} left unchanged", output::count(locks, "lock")))
}

/// Returns the change, the keyspace and the user key of each listed difference.
fn differing(done: &Overwritten) -> impl Iterator<Item = (&str, Space, Option<String>, &[u8])> {
    done.keys.iter().map(|(space, key, change)| {
        let verb = match change {
            Change::Added => "add",
            Change::Changed => "change",
            Change::Deleted => "delete",
        };
        let (id, key) = space.user_key(key);
        (
            verb,
            *space,
            id.map(|id| keyspace_name(&done.part, id).map_or(id.to_string(), str::to_owned)),
            key,
        )
    })
}

/// Lists the first keys that differ.
pub fn key_lines(done: &Overwritten) -> Vec<String> {
    let mut lines = Vec::from_iter(differing(done).take(KEYS_SHOWN_MAX).map(
        |(verb, space, keyspace, key)| {
            let kind = if space >= Space::RawV1 { "raw " } else { "" };
            let place = keyspace.map_or(String::new(), |name| format!(" in keyspace {name}"));
            format!("{verb:6} {kind}\"{}\"{place}", text::escape(key))
        },
    ));
    let total = sum(done, Differences::total);
    if done.keys.len() > KEYS_SHOWN_MAX {
        lines.push(format!(
            "and {} more",
            total.saturating_sub(KEYS_SHOWN_MAX as u64)
        ));
    }
    lines
}

/// Says how to undo an overwrite of `part`.
fn undo_advice(part: &ArchiveHeader, version: &str, connection: &str) -> String {
    let selection = Selection {
        keyspace: only_keyspace(part).map(str::to_owned),
        prefix: part.prefix.clone(),
        ..Selection::default()
    };
    let flags = selection.flags();
    let reach = if flags.is_empty() {
        ", which rolls back all keyspaces"
    } else {
        ""
    };
    format!(
        "to undo this, run `strata backup create FILE{flags} --at {version}{connection}`, and overwrite with FILE{reach}"
    )
}

pub fn overwritten_json(done: &Overwritten) -> Value {
    // An undo does not read most unchanged keys, so it omits that last count.
    let (mut json, shown) = match &done.summary {
        Some(summary) => (restored_json(summary, done.added), 4),
        None => (json!({ "timestamp": done.part.timestamp }), 3),
    };
    for (space, found) in Space::ALL.iter().zip(&done.differences) {
        for (name, count) in counts(found).into_iter().take(shown) {
            json["spaces"][json_name(*space)][name] = count.into();
            json[name] = (json[name].as_u64().unwrap_or(0) + count).into();
        }
    }
    json["skipped_keys"] = skipped(done).into();
    json["unchanged_locks"] = sum(done, |found| found.locks).into();
    json["keyspace"] = only_keyspace(&done.part).into();
    json["prefix"] = text::to_json(&done.part.prefix, false);
    json["partial"] = (done.is_partial || skipped(done) > 0).into();
    json["differing_keys"] = differing(done).map(|(verb, space, keyspace, key)| {
    json!({ "change": verb, "space": json_name(space), "keyspace": keyspace, "key": text::to_json(key, false) })
}).collect();
    json["dry_run"] = done.is_dry_run.into();
    json["undo_timestamp"] = done.undo_timestamp.into();
    json["resumed"] = done.first_timestamp.is_some().into();
    json["first_run_timestamp"] = done.first_timestamp.into();
    json
}

/// `before` is the version that undoes the overwrite, and `connection` has the flags that reach its cluster.
pub fn overwritten_text(done: &Overwritten, before: Option<String>, connection: &str) -> String {
    let rows = Space::ALL
        .iter()
        .zip(&done.differences)
        .map(|(space, found)| {
            let mut row = vec![space.to_string()];
            row.extend(counts(found).map(|(_, count)| count.to_string()));
            row
        });
    let table = output::table(
        &["DATA", "ADDED", "CHANGED", "DELETED", "UNCHANGED"],
        &Vec::from_iter(rows),
    );
    let [txn_v1, txn_v2, raw_v1, raw_v2] = done.differences.map(Differences::total);
    let keys = output::count(txn_v1 + txn_v2 + raw_v1 + raw_v2, "key");
    let (part, skipped) = (&done.part, skipped(done));
    let mut lines = key_lines(done);
    lines.push(if done.is_dry_run {
        format!("dry run: {keys} would be overwritten")
    } else if skipped > 0 || done.is_partial {
        format!("{keys} overwritten")
    } else {
        format!("{keys} overwritten; the data matches the archive")
    });
    lines.extend(locks_line(done));
    if done.is_partial {
        lines.push(
            "some keys are unchanged, because the backup lacks their state at that time".into(),
        );
    }
    if skipped > 0 {
        let keys = output::count(skipped, "differing key");
        lines.push(format!("{keys} skipped in the archive's missing ranges"));
    }
    lines.extend(before.map(|version| undo_advice(part, &version, connection)));
    if raw_v1 + raw_v2 > 0 {
        lines.push("raw keys have no history: only an earlier backup undoes their changes".into());
    }
    if done.added.users + done.added.grants + done.added.quotas > 0 {
        lines.push(added_text(done.added));
    }
    let bytes = done.summary.as_ref().map_or(0, |all| all.archive_bytes);
    format!(
        "{}\n\n{table}\n\n{}",
        heading(part, bytes),
        lines.join("\n")
    )
}
