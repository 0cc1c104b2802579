//! Returns transactional keys to an earlier time, by overwriting them with the snapshot of that time.

use std::sync::Arc;

use strata_client::RawClient;
use strata_client::internal::moment::{LOCAL_CLOCK, Moment};
use strata_scheduler::undo_hash;

use super::marker::{command_hash, id_of, incomplete_restores};
use super::origin::{Origin, Past};
use super::overwrite::{Run, overwrite_from};
use super::{Overwritten, RestoreOptions};
use crate::cluster::{Cluster, printed_version};
use crate::create::Plan;
use crate::repository::date;
use crate::{CreateOptions, Error, Progress, Result, Selection, Time};

/// What to undo.
pub struct UndoOptions {
    /// A random number that identifies this run.
    pub run_id: u64,
    /// The keys.
    pub selection: Selection,
    /// The time to which they return.
    pub to: Moment,
    /// Skip the ranges whose history is erased, instead of failing.
    pub allow_erased: bool,
    /// Receives progress reports and warnings.
    pub progress: Arc<dyn Progress>,
}

/// Undoes the commits since a time, or resumes that. `confirm` receives the result of a dry run, which
/// is returned unless it agrees.
///
/// # Errors
/// The time cannot be read, or as for [`overwrite`](super::overwrite()).
pub async fn undo(
    client: &RawClient,
    options: UndoOptions,
    confirm: impl AsyncFnOnce(&Overwritten) -> bool,
) -> Result<Overwritten> {
    let UndoOptions {
        run_id,
        selection,
        to,
        allow_erased,
        progress,
    } = options;
    let (cluster, hash) = (
        Cluster::new(client),
        undo_hash(command_hash(0, &selection, Some(to.literal()))),
    );
    let mut restores = incomplete_restores(&cluster).await?.into_iter();
    // Version 0.6.0 does not mark its hashes.
    let own = restores.find(|known| undo_hash(known.command_hash) == hash);
    let timestamp = match &own {
        Some(own) => own.timestamp,
        None => {
            let time = to.convert_past(&cluster.txn, LOCAL_CLOCK).await?;
            if let Some(note) = to.shift_note(time) {
                progress.note(&note);
            }
            time.resolve(cluster.txn.timestamp().await?).version()
        }
    };
    let at = Some(Time::At(timestamp));
    let backup = CreateOptions {
        // The same keys and time yield the same marker.
        archive_id: command_hash(0, &selection, at),
        selection,
        at,
        allow_erased,
        rate_limit: None,
        progress: progress.clone(),
    };
    let mut options = RestoreOptions {
        run_id,
        selection: Selection::default(),
        new_name: None,
        allow_salvaged: false,
        allow_other_cluster: false,
        uncertain: Vec::new(),
        command_hash: Some(hash),
        users: false,
        rate_limit: None,
        progress,
    };
    let (mut plan, erasures, hold) =
        Plan::begin(&cluster, &backup, format!("undo-{run_id:016x}")).await?;
    let work = Box::pin(async {
        let mut past = Past {
            header: plan.header(&cluster, hold.timestamp).await?,
            ranges: plan.ranges,
            erasures,
        };
        let planned =
            overwrite_from(client, Origin::Past(&mut past), &options, Run::Preview).await?;
        if let Some(own) = own {
            // Repeating a command such as `undo --to -10m` normally resumes the interrupted undo.
            // But if clients have written since, the user may mean a new mistake ten minutes ago.
            // Resuming would silently discard those writes, so the command is refused.
            if let (Moment::Time(Time::Ago(_)), later @ 1..) = (to, planned.later_writes()) {
                return Err(Error::Conflict(format!(
                    "a client has written {later} of the keys since the first run, and {}",
                    Error::IncompleteUndo(id_of(&own), timestamp)
                )));
            }
            options.progress.note(&format!(
                "resuming the incomplete undo to {}",
                date(timestamp)
            ));
        }
        if !confirm(&planned).await {
            return Ok(planned);
        }
        options.progress.note_for_script(&format!(
            "returning to {}: to repeat or resume this undo, use --to {}",
            date(timestamp),
            printed_version(&cluster.txn, timestamp).await
        ));
        // The ID names the holds of a run, whose releases may still be in flight.
        options.run_id = !run_id;
        let done = overwrite_from(client, Origin::Past(&mut past), &options, Run::Undo).await?;
        Ok(Overwritten {
            keys: planned.keys,
            ..done
        })
    });
    // Should the hold lapse, the stores refuse to read the past.
    hold.beside(work).await
}
