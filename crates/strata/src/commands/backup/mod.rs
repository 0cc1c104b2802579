//! `strata backup`: handles files, signals and output for the `strata_backup` crate.

mod report;
mod repository;
mod restore;
pub mod undo;

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use strata_backup::archive::{self, Summary};
use strata_backup::repository::Repository;
use strata_backup::salvage::Directories;
use strata_backup::{CreateOptions, Error, Progress, Selection};
use strata_client::{Options, RawClient, TxnClient};

use crate::args::{BackupCommand, Global, RestoreArgs, ScopeArgs};
use crate::exit::{Context, Failure, Outcome};
use crate::output_file::{Access, OutputFile, Stream, has_data};
use crate::signals::until_stopped;
use crate::{connect, output, processor, text};
use report::StageBar;

/// The backup commands retry a request for up to this many times `--timeout`, so that a long backup
/// survives a node restart.
const TIMEOUTS_PER_REQUEST: u32 = 6;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::error(error.to_string())
    }
}

/// Runs one subcommand.
pub fn run(global: &Global, command: BackupCommand) -> Outcome {
    let bar = Arc::new(StageBar::default());
    let interrupted = match command {
        // This command handles signals itself.
        BackupCommand::Follow(_) => None,
        BackupCommand::Restore(RestoreArgs { dry_run: false, .. }) => {
            Some("interrupted: repeat the command to resume the restore")
        }
        _ => Some("interrupted"),
    };
    block_on(interrupted, &bar, Box::pin(dispatch(global, command, &bar)))
}

/// Runs a command. A signal ends it with the message `interrupted`, if there is one.
fn block_on(
    interrupted: Option<&'static str>,
    bar: &StageBar,
    work: impl Future<Output = Outcome>,
) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome = match interrupted {
        Some(interrupted) => runtime.block_on(until_stopped(interrupted, work)),
        None => runtime.block_on(work),
    };
    bar.clear();
    // Do not wait for the runtime's threads, because one of them may be blocked on a pipe.
    runtime.shutdown_background();
    outcome
}

async fn dispatch(global: &Global, command: BackupCommand, bar: &Arc<StageBar>) -> Outcome {
    match command {
        BackupCommand::Create {
            file,
            mut scope,
            at,
            allow_erased,
            rate_limit,
        } => {
            // Without --at, released versions accept an empty prefix.
            scope.prefix = scope
                .prefix
                .filter(|word| at.time.is_some() || !word.is_empty());
            let options = CreateOptions {
                archive_id: random_id()?,
                selection: selection(global, scope)?,
                at: match at.time {
                    Some(moment) => Some(connect::time_of(global, moment).await?),
                    None => None,
                },
                allow_erased,
                rate_limit,
                progress: bar.clone(),
            };
            create(global, &file, options, bar).await
        }
        BackupCommand::Follow(args) => repository::follow(global, args, bar.clone()).await,
        BackupCommand::Status {
            repository: args,
            max_lag,
        } => {
            repository::status(
                global,
                &repository::open(&args.location, &args.s3)?,
                max_lag,
            )
            .await
        }
        BackupCommand::Release(args) => repository::release(global, &args.location, &args.s3).await,
        BackupCommand::Verify { file, scratch, s3 } if is_repository(&file) => {
            repository::verify(
                global,
                &repository::open(&file, &s3)?.with_patience(outage_time(global)),
                &scratch.dir(),
                bar,
            )
            .await
        }
        BackupCommand::Verify { file, .. } => verify(global, &file, bar.clone()).await,
        BackupCommand::Restore(args) => restore::run(global, args, bar).await,
        BackupCommand::Abandon { id } => restore::abandon(global, id).await,
        BackupCommand::Salvage {
            file,
            data_dir,
            scratch,
        } => salvage(global, &file, &data_dir, &scratch.dir(), bar.clone()).await,
    }
}

async fn connect(global: &Global) -> Result<RawClient, Failure> {
    // Connect with the normal timeouts first, so that a wrong endpoint is reported within
    // `--timeout`.
    let scheduler = connect::connect(global).await?.scheduler().clone();
    let usual = connect::options(global);
    let options = Options {
        attempt_timeout: usual.operation_timeout,
        operation_timeout: usual.operation_timeout * TIMEOUTS_PER_REQUEST,
        ..usual
    };
    Ok(RawClient::new(scheduler.with_options(options)))
}

/// Returns how long a repository's reads are retried. That is twice as long as a cluster's, because
/// a failure discards the whole download.
fn outage_time(global: &Global) -> Duration {
    connect::options(global).operation_timeout * 2 * TIMEOUTS_PER_REQUEST
}

fn selection(global: &Global, scope: ScopeArgs) -> Result<Selection, Failure> {
    let (keyspace, word) = (scope.keyspace, scope.prefix.as_deref());
    let prefix = text::key(global, word.unwrap_or_default(), scope.hex)?;
    // In a script, an empty prefix is probably an unset variable.
    if word.is_some() && prefix.is_empty() {
        return Err(Failure::CommandLine(
            "the prefix is empty: omit --prefix to select all keys".into(),
        ));
    }
    Ok(Selection {
        keyspace,
        prefix,
        ..Selection::default()
    })
}

/// Formats a timestamp for a printed command, if there is one.
async fn printed_version(client: &TxnClient, timestamp: Option<u64>) -> Option<String> {
    Some(strata_backup::printed_version(client, timestamp?).await)
}

fn random_id() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn is_repository(path: &Path) -> bool {
    !is_standard_stream(path) && Repository::is_at(path)
}

async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Where an archive is written.
struct Destination<'a> {
    path: &'a Path,
    /// The output file, or `None` for stdout.
    file: Option<OutputFile>,
}

impl<'a> Destination<'a> {
    /// Opens the destination, and returns it with a handle to write to.
    fn open(path: &'a Path) -> Result<(Self, File), Failure> {
        let cannot = |error| Failure::error(format!("cannot write {}: {error}", path.display()));
        let (file, handle) = if is_standard_stream(path) || Stream::Stdout.is_at(path) {
            (None, Stream::Stdout.reserve().map_err(cannot)?)
        } else {
            let file = OutputFile::create(path, Access::Private).map_err(cannot)?;
            let handle = file.file.try_clone().map_err(cannot)?;
            (Some(file), handle)
        };
        if handle.is_terminal() {
            return Err(Failure::CommandLine(
                "an archive is binary: redirect stdout, or specify a file".into(),
            ));
        }
        Ok((Destination { path, file }, handle))
    }

    fn finish(self, global: &Global, summary: &Summary) -> Outcome {
        let (json, text) = (report::json(summary), report::text(summary));
        let Some(file) = self.file else {
            output::note(&output::render(global.format, &json, || text));
            return Ok(());
        };
        let path = self.path.display();
        file.finish().context(format!("cannot write {path}"))?;
        output::print(global.format, &json, || {
            format!("{text}\n\nwritten to {path}")
        })
    }
}

fn open_input(path: &Path) -> Result<File, Failure> {
    let file = match is_standard_stream(path) {
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    };
    file.context(format!("cannot read {}", path.display()))
}

async fn create(global: &Global, path: &Path, options: CreateOptions, bar: &StageBar) -> Outcome {
    if path.starts_with("s3:") && !Path::new("s3:").is_dir() {
        return Err(Failure::error(format!(
            "an archive is a local file: back up to S3 with `strata backup follow {} --once`",
            path.display()
        )));
    }
    let (mut destination, output) = Destination::open(path)?;
    let client = connect(global).await?;
    let can_restart = destination
        .file
        .as_ref()
        .is_some_and(OutputFile::is_temporary);
    let result = strata_backup::create(&client, options.clone(), output).await;
    let is_torn = match result {
        Err(Error::Erased | Error::LateCommit(_)) => true,
        // The next attempt omits the deleted keyspace.
        Err(Error::NoKeyspace(_)) => options.selection.keyspace.is_none(),
        _ => false,
    };
    let summary = if is_torn && can_restart && options.at.is_none() {
        bar.clear();
        bar.warn(match result {
            Err(Error::LateCommit(_)) => "an omitted transaction has committed: starting again",
            _ => "a range or keyspace was deleted during the backup: starting again",
        });
        // Use a new file, because the first attempt's thread may still be writing.
        let output;
        (destination, output) = Destination::open(path)?;
        if matches!(result, Err(Error::Erased)) {
            strata_backup::await_end_of_erasures(&client).await?;
        }
        // The ID also names the service safe point, whose release may still be in flight.
        let options = CreateOptions {
            archive_id: random_id()?,
            ..options
        };
        strata_backup::create(&client, options, output).await?
    } else {
        result?
    };
    bar.clear();
    destination.finish(global, &summary)
}

async fn verified(input: File, bar: &Arc<StageBar>) -> Result<Summary, Failure> {
    let progress = bar.clone();
    let summary = on_thread(move || archive::verify(input, &*progress)).await;
    let summary = summary.map_err(Error::from)?;
    bar.clear();
    Ok(summary)
}

async fn verify(global: &Global, path: &Path, bar: Arc<StageBar>) -> Outcome {
    let summary = verified(open_input(path)?, &bar).await?;
    let text = || format!("{}\n\nthe archive is intact", report::text(&summary));
    output::print(global.format, &report::json(&summary), text)
}

async fn salvage(
    global: &Global,
    path: &Path,
    data_dirs: &[PathBuf],
    scratch: &Path,
    bar: Arc<StageBar>,
) -> Outcome {
    processor::check()?;
    // Ignore errors: if the open-file limit stays too low, opening a data directory fails and
    // reports the problem.
    let _ = strata_server::raise_file_limit();
    let (destination, output) = Destination::open(path)?;
    if has_data(Stream::Stderr) {
        return Err(Failure::CommandLine(
            "a salvage reports damage on stderr: write the archive elsewhere".into(),
        ));
    }
    let mut builder = tempfile::Builder::new();
    let created = builder
        .prefix("strata-salvage-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(scratch);
    let scratch = created.map_err(|error| {
        Failure::error(format!(
            "cannot write in {}: {error}; specify another --scratch-dir",
            scratch.display()
        ))
    })?;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let identity = (random_id()?, now.as_millis() as u64);
    let (inside, progress) = (scratch.path().to_owned(), bar.clone());
    let paths = data_dirs.to_vec();
    let summary = on_thread(move || {
        Directories::open(&paths, &inside)?.salvage(identity, output, &*progress)
    })
    .await?;
    bar.clear();
    destination.finish(global, &summary)?;
    match summary.header.missing.len() as u64 {
        0 => Ok(()),
        count => Err(Failure::No(format!(
            "the archive lacks {}: add the directories of other nodes, if any are left",
            output::count(count, "range")
        ))),
    }
}
