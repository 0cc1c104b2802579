//! `strata txn watch -- COMMAND`: runs a command at the start and after changes.
//!
//! Each run receives the keys as of a snapshot that is taken just before it. However many changes
//! happen during one run, they therefore cause only one further run.
//!
//! A run that outlived the watch could finish after a run of the next watch, and leave an old value
//! applied. Each run is therefore a [`Job`], which ends with the watch.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufWriter, Seek, Write};
use std::process::Command;
use std::time::Duration;

use futures::TryStreamExt;
use nix::sys::signal::Signal;
use serde_json::json;
use strata_client::txn::{Watch, WatchEvent};
use strata_client::{Scan, Timestamp, TxnClient, TxnError};
use tokio::time::sleep;

use crate::args::Spared;
use crate::exit::{Failure, Outcome};
use crate::job::Job;
use crate::signals::{Hangup, Stop, die_of};
use crate::{output, text};

/// How long a run may take to end after SIGTERM, before it is killed.
const GRACE_SECONDS: u64 = 10;
/// The pause before a command that could not start is tried again.
const RESTART_PAUSE: Duration = Duration::from_secs(2);

/// The command that `strata txn watch -- COMMAND` runs after changes, and the range of keys that it
/// gets as its input.
pub struct OnChange<'a> {
    pub client: &'a TxnClient,
    pub range: Scan,
    pub hex: bool,
    pub command: Vec<OsString>,
}

impl OnChange<'_> {
    /// Runs the user's command once, and again whenever `events` reports a later change. The watch
    /// `events` must have begun before this call, or a change could be missed.
    pub async fn follow(&self, events: Watch) -> Outcome {
        let mut stop = Stop::new(Hangup::Stops)?;
        let mut running = None;
        let signal = tokio::select! {
            outcome = self.repeat(events, &mut running) => return outcome,
            signal = stop.next() => signal,
        };
        if let Some(job) = &mut running {
            job.stop();
            job.end().await;
        }
        die_of(signal)
    }

    /// Keeps the current run in `running`, so that the caller can end it after a signal.
    async fn repeat(&self, mut events: Watch, running: &mut Option<Job>) -> Outcome {
        let (input, mut read_at) = self.input().await?;
        // A command that cannot start even once is probably mistyped. Later, it may only be missing
        // for a moment, as during a deployment.
        self.run(input, running).await.map_err(Failure::error)?;
        while let Some(event) = events.try_next().await? {
            match event {
                WatchEvent::Put { ts, .. } | WatchEvent::Delete { ts, .. } if ts <= read_at => {}
                WatchEvent::Resolved(_) => {}
                WatchEvent::Stalled(reason) => note_wait(&reason),
                // No further change may come, so waiting for one could leave an old value applied.
                _ => loop {
                    let input;
                    (input, read_at) = self.input().await?;
                    let Err(reason) = self.run(input, running).await else {
                        break;
                    };
                    output::note(&format!("{reason}; trying again in {RESTART_PAUSE:?}"));
                    sleep(RESTART_PAUSE).await;
                },
            }
        }
        Ok(())
    }

    /// Runs the user's command once. Fails only if it cannot be started or supervised.
    async fn run(&self, input: File, running: &mut Option<Job>) -> Result<(), String> {
        let configure = |command: &mut Command| {
            command.stdin(input);
        };
        let job = Job::start(
            &self.command,
            Spared::All,
            Some(GRACE_SECONDS),
            None,
            configure,
        );
        let job = job
            .await
            .map_err(|error| format!("cannot run the command: {error}"))?;
        let report = running.insert(job).end().await;
        *running = None;
        if report.is_interrupted {
            die_of(Signal::SIGINT);
        }
        if let Some(code @ 1..) = report.code {
            output::note(&format!(
                "{} failed (exit code {code}), and runs again after the next change",
                self.command[0].display()
            ));
        }
        report.error.map_or(Ok(()), Err)
    }

    /// Returns a file with the watched keys, and the timestamp at which they were read. If they
    /// were piped to the command and the read failed halfway, it would take a part for all keys.
    async fn input(&self) -> Result<(File, Timestamp), Failure> {
        loop {
            let mut file = tempfile::tempfile().map_err(cannot_store)?;
            match self.read(&mut file).await {
                Ok(stored) => return Ok((file, stored.map_err(cannot_store)?)),
                Err(TxnError::Unavailable(reason)) => note_wait(&reason),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes the watched keys and their current values to `file`, and rewinds it.
    async fn read(&self, file: &mut File) -> Result<std::io::Result<Timestamp>, TxnError> {
        let now = self.client.timestamp().await?;
        let snapshot = self.client.snapshot(now);
        let (mut pages, mut output) = (snapshot.pages(self.range.clone())?, BufWriter::new(file));
        while let Some(items) = pages.next_items().await? {
            for item in items {
                let [key, value] =
                    [item.key, item.value].map(|bytes| text::to_json(&bytes, self.hex));
                if let Err(error) = writeln!(output, "{}", json!({ "key": key, "value": value })) {
                    return Ok(Err(error));
                }
            }
        }
        Ok(output.rewind().map(|()| now))
    }
}

fn cannot_store(error: std::io::Error) -> Failure {
    Failure::error(format!(
        "cannot write the pairs to a temporary file: {error}; set TMPDIR"
    ))
}

pub fn note_wait(reason: &str) {
    output::note(&format!("waiting: {reason}; see `strata why`"));
}
