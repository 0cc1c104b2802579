//! `strata txn watch -- COMMAND`: runs a command at the start and after changes.
//!
//! Each run receives the keys as of a snapshot that is taken just before it. However many changes
//! happen during one run, they therefore cause only one further run.

use std::io::{BufWriter, Seek, Write};
use std::process::Stdio;

use futures::TryStreamExt;
use serde_json::json;
use strata_client::txn::{Watch, WatchEvent};
use strata_client::{Scan, Timestamp, TxnClient, TxnError};
use tokio::process::Command;

use crate::exit::{Context, Failure, Outcome};
use crate::{output, text};

/// The command that `strata txn watch -- COMMAND` runs after changes, and the range of keys that it
/// gets as its input.
pub struct OnChange<'a> {
    pub client: &'a TxnClient,
    pub range: Scan,
    pub hex: bool,
    pub program: &'a str,
    pub arguments: &'a [String],
}

impl OnChange<'_> {
    /// Runs the user's command once, and again whenever `events` reports a later change. The watch
    /// `events` must have begun before this call, or a change could be missed.
    pub async fn follow(&self, mut events: Watch) -> Outcome {
        let mut read_at = self.run().await?;
        while let Some(event) = events.try_next().await? {
            match event {
                WatchEvent::Put { ts, .. } | WatchEvent::Delete { ts, .. } if ts <= read_at => {}
                WatchEvent::Resolved(_) => {}
                WatchEvent::Stalled(reason) => note_wait(&reason),
                _ => read_at = self.run().await?,
            }
        }
        Ok(())
    }

    /// Runs the user's command once, with the watched keys as its input. Returns the timestamp at
    /// which those keys were read.
    async fn run(&self) -> Result<Timestamp, Failure> {
        // Write the keys to a file before the command starts. If they were piped to it and the read
        // failed halfway, the command would take the partial input for all keys.
        let (input, read_at) = loop {
            let mut file = tempfile::tempfile().map_err(cannot_store)?;
            match self.read(&mut file).await {
                Ok(stored) => break (file, stored.map_err(cannot_store)?),
                Err(TxnError::Unavailable(reason)) => note_wait(&reason),
                Err(error) => return Err(error.into()),
            }
        };
        let program = self.program;
        let mut command = Command::new(program);
        let status = command
            .args(self.arguments)
            .stdin(Stdio::from(input))
            .status()
            .await;
        let status = status.context(format!("cannot run {program}"))?;
        if !status.success() {
            output::note(&format!(
                "{program} failed ({status}), and runs again after the next change"
            ));
        }
        Ok(read_at)
    }

    /// Writes the watched keys and their current values to `file`, and rewinds it.
    async fn read(&self, file: &mut std::fs::File) -> Result<std::io::Result<Timestamp>, TxnError> {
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
