//! The commands for a repository: `follow`, `status`, `verify` and `release`.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use strata_backup::keyspace_name;
use strata_backup::repository::{self, FollowOptions, Repository, Status, date, first_date};
use strata_client::Timestamp;

use super::report::StageBar;
use super::{connect, random_id, selection};
use crate::args::{FollowArgs, Global, S3Args, backup_id};
use crate::exit::{Failure, Outcome};
use crate::output::rounded;
use crate::signals::{Hangup, Stop};
use crate::{output, text};

/// The memory within which these commands should stay.
const MEMORY_BYTES: u64 = 256 << 20;
/// Maximum number of damaged objects in the text output.
const DAMAGED_SHOWN_MAX: usize = 20;
const NOTHING_RESTORABLE: &str = "no time is restorable until the first base is complete";

pub fn open(location: &Path, s3: &S3Args) -> Result<Repository, Failure> {
    if super::is_standard_stream(location) {
        return Err(Failure::CommandLine(
            "a repository is a directory or s3://BUCKET/PATH".into(),
        ));
    }
    // Objects pass through large buffers, which the allocator would keep for seconds.
    strata_allocator::fit(MEMORY_BYTES);
    let variables = std::env::vars_os()
        .map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    Ok(Repository::new(location, &variables.collect(), s3.s3_role)?)
}

pub async fn follow(global: &Global, args: FollowArgs, bar: Arc<StageBar>) -> Outcome {
    if args
        .hold
        .is_some_and(|hold| hold.as_secs() == 0 || (!args.once && hold <= args.interval))
    {
        return Err(Failure::CommandLine(
            "--hold must be at least 1s, and longer than --interval".into(),
        ));
    }
    let selection = selection(global, args.scope)?;
    let repository = open(&args.repository.location, &args.repository.s3)?;
    let mut stop = Stop::new(Hangup::StopsInTerminal)?;
    // A signal is the normal end of a continuous backup, but it leaves a single one incomplete.
    let stopped = || {
        if args.once {
            Err(Failure::error("interrupted"))
        } else {
            Ok(())
        }
    };
    let client = tokio::select! {
        client = connect(global) => client?,
        () = stop.wait() => return stopped(),
    };

    let options = FollowOptions {
        run_id: random_id()?,
        interval: args.interval,
        retain: args.retain,
        hold: args.hold,
        max_lag: args.max_lag,
        once: args.once,
        patience: client.scheduler().options().operation_timeout,
        rate_limit: args.rate_limit,
        progress: bar,
    };
    let mut is_stopped = false;
    let signal = async {
        stop.wait().await;
        is_stopped = true;
    };
    repository::follow(&client, &repository, selection, &options, signal).await?;
    if is_stopped {
        return stopped();
    }
    let status = repository.status().await?;
    output::note(&format!(
        "the cluster suspends garbage collection for {}: repeat the command before then, or run `strata backup release`",
        rounded(status.hold.unwrap_or_default())
    ));
    output::print(global.format, &to_json(&status), || to_text(&status))
}

pub async fn status(global: &Global, repository: &Repository, max_lag: Duration) -> Outcome {
    let status = repository.status().await?;
    output::print(global.format, &to_json(&status), || to_text(&status))?;
    let mut damage = damage(&status);
    if let Some(superseded) = damage.take_if(|_| status.is_latest_intact) {
        output::note(&format!("warning: {superseded}"));
    }
    Err(Failure::No(match (damage, lag(&status)) {
        (Some(damage), _) => damage,
        (_, None) => NOTHING_RESTORABLE.into(),
        (_, Some(lag)) if lag > max_lag => format!(
            "the backup is {} behind: check `strata backup follow`",
            rounded(lag)
        ),
        _ => return Ok(()),
    }))
}

pub async fn verify(
    global: &Global,
    repository: &Repository,
    scratch: &Path,
    bar: &StageBar,
) -> Outcome {
    let (status, compared) = repository.verify(scratch, bar).await?;
    bar.clear();
    let (mut json, damage) = (to_json(&status), damage(&status));
    json["compared_bases"] = compared.into();
    let verdict = if damage.is_some() {
        "damaged"
    } else if status.intervals.is_empty() {
        "incomplete"
    } else {
        "intact"
    };
    output::print(global.format, &json, || {
        format!("{}\n\nthe repository is {verdict}", to_text(&status))
    })?;
    match damage {
        Some(line) => Err(Failure::error(line)),
        None if status.intervals.is_empty() => Err(Failure::No(NOTHING_RESTORABLE.into())),
        None => Ok(()),
    }
}

pub async fn release(global: &Global, location: &Path, s3: &S3Args) -> Outcome {
    let ids = match backup_id(&location.to_string_lossy()) {
        Ok(id) if !location.exists() => repository::release_id(&connect(global).await?, id)
            .await
            .map(|()| vec![id])?,
        _ => {
            let repository = open(location, s3)?;
            repository::release(&connect(global).await?, &repository).await?
        }
    };
    let ids = Vec::from_iter(ids.iter().map(|id| format!("{id:016x}")));
    let line = |id| {
        format!(
            "the cluster no longer keeps history for repository {id}, unless its follower still runs"
        )
    };
    output::print(
        global.format,
        &json!({ "repository_id": ids.first(), "repository_ids": ids }),
        || Vec::from_iter(ids.iter().map(line)).join("\n"),
    )
}

fn damage(status: &Status) -> Option<String> {
    let (name, problem) = status.damaged.first_key_value()?;
    let count = output::count(status.damaged.len() as u64, "damaged object");
    Some(format!(
        "object {name} {problem} ({count} in all): only the listed times are restorable"
    ))
}

/// Returns the age of the latest restorable time, by this machine's clock.
fn lag(status: &Status) -> Option<Duration> {
    let latest = Timestamp::from_version(*status.intervals.last()?.end());
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    Some(now.saturating_sub(Duration::from_millis(latest.physical as u64)))
}

fn only_keyspace(status: &Status) -> Option<&str> {
    keyspace_name(&status.identity, status.identity.keyspace_id?)
}

fn to_json(status: &Status) -> Value {
    let intervals = status.intervals.iter().map(|interval| {
        let (from, to) = (*interval.start(), *interval.end());
        json!({ "from_ts": from, "to_ts": to, "from": first_date(from), "to": date(to) })
    });
    let erasures = status.erasures.iter().map(|erasure| {
        json!({
            "api_v2": erasure.is_api_v2,
            "start": text::to_json(&erasure.start, false),
            "end": text::to_json(&erasure.end, false),
            "after_ts": erasure.after_ts,
            "to_ts": erasure.to_ts,
        })
    });
    let damaged = status.damaged.iter().map(
        |(name, problem)| json!({ "object": name.to_string(), "problem": problem.to_string() }),
    );
    json!({
        "repository_id": format!("{:016x}", status.identity.id),
        "cluster_id": status.identity.cluster_id,
        "keyspace": only_keyspace(status),
        "prefix": text::to_json(&status.identity.prefix, false),
        "restorable_ts": status.intervals.last().map(|interval| interval.end()),
        "lag_seconds": lag(status).map(|lag| lag.as_secs_f64()),
        "intervals": Vec::from_iter(intervals),
        "erasures": Vec::from_iter(erasures),
        "retain_seconds": status.retain.map(|time| time.as_secs_f64()),
        "bases": status.bases,
        "objects": status.objects,
        "bytes": status.bytes,
        "blocker": status.blocker,
        "damaged": Vec::from_iter(damaged),
    })
}

fn to_text(status: &Status) -> String {
    let identity = &status.identity;
    let mut lines = vec![format!(
        "repository {:016x} of cluster {}: {}, {}, {}",
        identity.id,
        identity.cluster_id,
        output::count(status.bases, "base"),
        output::count(status.objects, "object"),
        output::bytes(status.bytes)
    )];
    lines.extend(only_keyspace(status).map(|name| format!("only keyspace {name}")));
    if !identity.prefix.is_empty() {
        lines.push(format!(
            "only keys that start with \"{}\"",
            text::escape(&identity.prefix)
        ));
    }
    lines.extend(
        status
            .retain
            .map(|time| format!("retention: {}", rounded(time))),
    );
    for interval in &status.intervals {
        let (from, to) = (*interval.start(), *interval.end());
        lines.push(format!(
            "restorable: {} to {} (timestamps {from} to {to})",
            first_date(from),
            date(to)
        ));
    }
    lines.push(lag(status).map_or("restorable: nothing".into(), |lag| {
        format!("lag: {}", rounded(lag))
    }));
    for erasure in &status.erasures {
        lines.push(format!(
            "erased: keys in [\"{}\", \"{}\") are uncertain after {}, until {}",
            text::escape(&erasure.start),
            text::escape(&erasure.end),
            date(erasure.after_ts),
            date(erasure.to_ts)
        ));
    }
    lines.extend(
        status
            .blocker
            .iter()
            .map(|blocker| format!("blocked: {blocker}")),
    );
    for (name, problem) in status.damaged.iter().take(DAMAGED_SHOWN_MAX) {
        lines.push(format!("damaged: object {name} {problem}"));
    }
    lines.join("\n")
}
