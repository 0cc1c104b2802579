//! `strata backup restore` and `abandon`.

use std::fs::File;
use std::io::{self, Seek};
use std::sync::Arc;

use serde_json::json;
use strata_backup::archive::Summary;
use strata_backup::repository::ExtractOptions;
use strata_backup::{Abandoned, Error, Input, RestoreOptions};
use strata_client::RawClient;

use super::report::{self, StageBar};
use super::{
    connect, is_repository, on_thread, open_input, outage_time, random_id, repository, selection,
    verified,
};
use crate::args::{Global, RestoreArgs};
use crate::exit::{Failure, Outcome};
use crate::output;

pub(super) async fn run(global: &Global, args: RestoreArgs, bar: &Arc<StageBar>) -> Outcome {
    let mut options = RestoreOptions {
        uncertain: Vec::new(),
        command_hash: None,
        run_id: random_id()?,
        selection: selection(global, args.scope.clone())?,
        new_name: args.new_name.clone(),
        allow_salvaged: args.allow_salvaged,
        allow_other_cluster: args.allow_other_cluster,
        users: args.users,
        rate_limit: args.rate_limit,
        progress: bar.clone(),
    };
    let (file, spares_raw) = archive_to_restore(global, &args, &mut options).await?;
    if args.users_only {
        restore_users(global, file, options, bar.clone()).await
    } else if args.overwrite {
        overwrite(global, (file, spares_raw), &args, options, bar).await
    } else {
        restore(global, file, &args, options, bar).await
    }
}

/// Opens an archive, or extracts one from a repository and notes its uncertain keys in `options`.
/// Also returns whether an overwrite must leave raw keys unchanged.
async fn archive_to_restore(
    global: &Global,
    args: &RestoreArgs,
    options: &mut RestoreOptions,
) -> Result<(File, bool), Failure> {
    if !is_repository(&args.file) {
        let file = open_input(&args.file)?;
        if args.at.is_some() || args.allow_erased {
            return Err(Failure::CommandLine(
                "an archive holds one time: --at and --allow-erased need a repository".into(),
            ));
        }
        return Ok((file, false));
    }
    let wanted = ExtractOptions {
        new_name: args.new_name.as_deref(),
        selection: &options.selection,
        allow_erased: args.allow_erased,
        overwrites: args.overwrite,
        scratch: &args.scratch.dir(),
        progress: &*options.progress,
    };
    let repository = repository::open(&args.file, &args.s3)?.with_patience(outage_time(global));
    let client = connect(global).await?;
    if !args.overwrite && !args.users_only {
        let mut target = options.selection.clone();
        target.keyspace = args.new_name.clone().or(target.keyspace);
        repository
            .check_target(&client, &target)
            .await
            .map_err(|error| restore_failure(error, args))?;
    }
    let extracted = repository.extract(&client, args.at, &wanted).await?;
    (options.uncertain, options.command_hash) = (extracted.uncertain, Some(extracted.command_hash));
    Ok((extracted.file, extracted.spares_raw))
}

fn can_rewind(file: &mut File) -> io::Result<bool> {
    Ok(file.metadata()?.is_file() && file.stream_position()? == 0)
}

/// Warns if an archive with users was restored into a cluster that does not enforce their grants.
async fn warn_if_open(client: &RawClient, summary: &Summary) {
    if summary.header.users.is_empty() {
        return;
    }
    // The restore has succeeded, so a failure of this call must not fail the command.
    let state = match client.admin().access(false).await {
        Ok(access) if access.policy.as_ref().is_some_and(|policy| policy.enabled) => return,
        Ok(_) => "is",
        Err(_) => "may be",
    };
    output::note(&format!(
        "warning: access control {state} off, so anyone who can connect has full access: see `strata auth enable`"
    ));
}

/// Says what a restore has omitted of the archive's access policy.
async fn note_access(client: &RawClient, summary: &Summary, with_users: bool) {
    warn_if_open(client, summary).await;
    let users = summary.header.users.len() as u64;
    if !with_users && users > 0 {
        output::note(&format!(
            "the archive holds {}: to restore users and grants, repeat the command with --users-only",
            output::count(users, "user")
        ));
    }
    let quotas = summary.header.quotas.len() as u64;
    if !with_users && quotas > 0 {
        output::note(&format!(
            "the archive holds {}, which --users-only restores",
            output::count(quotas, "quota")
        ));
    }
}

fn restore_failure(error: Error, args: &RestoreArgs) -> Failure {
    match error {
        Error::NotEmpty(_) if args.new_name.is_some() => Failure::error(
            "the keyspace of --as, or the lowest free ID, has data: name an empty one from `strata keyspace create`",
        ),
        Error::NotEmpty(_) if args.users => Failure::error(format!(
            "{error}, or use --users-only if the data is already restored"
        )),
        _ => error.into(),
    }
}

async fn restore(
    global: &Global,
    mut file: File,
    args: &RestoreArgs,
    options: RestoreOptions,
    bar: &StageBar,
) -> Outcome {
    let input = if can_rewind(&mut file)? {
        Input::File(file)
    } else {
        Input::Stream(Box::new(file))
    };
    let (with_users, new_name) = (args.users, args.new_name.as_ref());
    let client = connect(global).await?;
    let restored = strata_backup::restore(&client, input, options)
        .await
        .map_err(|error| restore_failure(error, args))?;
    bar.clear();
    if new_name.is_none() {
        note_access(&client, &restored.summary, with_users).await;
        // No archive holds this setting, because enabling it is a decision about security.
        if matches!(client.admin().http_api().await, Ok(false)) {
            output::note(
                "the HTTP API is off: if applications use it, run `strata cluster set http-api on`",
            );
        }
    }
    let mut json = report::restored_json(&restored.summary, restored.added);
    json["restored_keys"] = restored.keys.into();
    json["expired_keys"] = restored.expired.into();
    json["released_locks"] = restored.locks.into();
    json["resumed"] = restored.resumed_blocks.is_some().into();
    json["skipped_blocks"] = restored.resumed_blocks.unwrap_or(0).into();
    json["write_seconds"] = restored.write_time.as_secs_f64().into();
    output::print(global.format, &json, || {
        let expired = match restored.expired {
            0 => String::new(),
            count => format!(", without {}", output::count(count, "expired key")),
        };
        let keys = output::count(restored.keys, "key");
        let added = match with_users {
            true => format!("{}\n", report::added_text(restored.added)),
            false => String::new(),
        };
        let locks = match restored.locks {
            0 => String::new(),
            count => format!("{} released\n", output::count(count, "lock")),
        };
        let place = new_name.map_or(String::new(), |name| format!(" into keyspace {name}"));
        format!(
            "{}\n\n{added}{locks}{keys} restored{place}{expired}; counts and checksums match",
            report::text(&restored.summary)
        )
    })
}

async fn overwrite(
    global: &Global,
    (mut file, spares_raw): (File, bool),
    args: &RestoreArgs,
    options: RestoreOptions,
    bar: &StageBar,
) -> Outcome {
    let (scratch, is_dry_run) = (&args.scratch.dir(), args.dry_run);
    let client = connect(global).await?;
    // Nothing may be overwritten until the whole archive is verified.
    if !can_rewind(&mut file)? {
        let cannot = |error| {
            Failure::error(format!(
                "cannot buffer the archive in {}: {error}; see --scratch-dir",
                scratch.display()
            ))
        };
        let mut copy = tempfile::tempfile_in(scratch).map_err(cannot)?;
        let copied = on_thread(move || io::copy(&mut file, &mut copy).map(|_| copy));
        file = copied.await.map_err(cannot)?;
    }
    // Whoever created an archive with missing ranges has already accepted them.
    let falls_short = spares_raw || !options.uncertain.is_empty();
    let mut done = strata_backup::overwrite(&client, file, options, is_dry_run).await?;
    done.is_partial |= spares_raw;
    bar.clear();
    if !is_dry_run && let Some(summary) = &done.summary {
        warn_if_open(&client, summary).await;
    }
    let txn = strata_client::TxnClient::new(client.scheduler().clone());
    let before = super::printed_version(&txn, done.undo_timestamp).await;
    output::print(global.format, &report::overwritten_json(&done), || {
        report::overwritten_text(&done, before, &crate::connect::repeated_flags(global))
    })?;
    if falls_short && !args.allow_erased {
        return Err(Failure::No("the backup lacks some keys at that time: use the time in the warning, or accept that with --allow-erased".into()));
    }
    Ok(())
}

async fn restore_users(
    global: &Global,
    file: File,
    options: RestoreOptions,
    bar: Arc<StageBar>,
) -> Outcome {
    let client = connect(global).await?;
    let summary = verified(file, &bar).await?;
    let header = strata_backup::narrow(&summary.header, &options.selection)?;
    let added =
        strata_backup::restore_users(&client, &header, options.allow_salvaged, &*bar).await?;
    warn_if_open(&client, &summary).await;
    output::print(
        global.format,
        &report::restored_json(&summary, added),
        || {
            format!(
                "{}\n\n{}",
                report::text(&summary),
                report::added_text(added)
            )
        },
    )
}

pub(super) async fn abandon(global: &Global, wanted: Option<u64>) -> Outcome {
    let client = connect(global).await?;
    let Some(Abandoned {
        id,
        timestamp,
        first_timestamp,
    }) = strata_backup::abandon(&client, wanted).await?
    else {
        let which = if wanted.is_some() {
            " with that ID"
        } else {
            ""
        };
        return Err(Failure::No(format!("no restore{which} is incomplete")));
    };
    let id = format!("{id:016x}");
    let txn = strata_client::TxnClient::new(client.scheduler().clone());
    let first = super::printed_version(&txn, first_timestamp).await;
    output::print(
        global.format,
        &json!({ "archive_id": id, "timestamp": timestamp, "first_run_timestamp": first_timestamp }),
        || {
            let time = timestamp.map_or(String::new(), |ts| {
                format!(
                    "\nto try again, use the time {ts} within an hour, because later times may be partly restored"
                )
            });
            let first = first.map_or(String::new(), |version| {
                format!(
                    "\nto take its transactional writes back, undo the same keys with --to {version}"
                )
            });
            format!(
                "the restore of archive {id} is abandoned; the keys that it has written remain{first}{time}"
            )
        },
    )
}
