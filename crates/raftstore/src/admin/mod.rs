//! Admin commands, which change a region through its log. Each command has a module, and this file
//! dispatches to them at every step:
//!
//! 1. The gate validates a request (`check_admin_form`), which then waits in the `queue`.
//! 2. The leader turns the request into a command (`prepare_admin`), and proposes the command as a
//!    separate entry (`propose_admin`). Commands that the leader initiates itself, such as log
//!    compactions, skip step 1.
//! 3. Every replica applies the entry (`apply_admin`).
//! 4. The shard handles the resulting change (`on_region_change`, `on_applied_without_peer`).
//!
//! Invariant: a command takes effect only if the entry's `conf_ver` and `version` both match the
//! region's epoch. Every replica refuses the same commands, and a refused command changes nothing.

pub(crate) mod change_peers;
mod checkpoint;
mod compact_log;
pub(crate) mod merge;
mod queue;
pub(crate) mod split;

use bytes::Bytes;
use prost::Message as _;
use strata_proto::eraftpb::{ConfChangeV2, Entry};
use strata_proto::raft_cmdpb::{AdminCmdType, AdminRequest, BatchSplitRequest, CompactLogRequest};
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{EntryCommand, MergeCommand};
use strata_raft::conf_change_of;
use strata_storage::Engine;

use crate::apply::{ApplyBatch, ApplyPeer};
use crate::error::{Error, InvalidRequest};
use crate::fatal::ApplyError;
use crate::message::apply::{Applied, RegionChange, Waiting};
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::request::{PeerChange, RegionResponse, RequestBody};
use crate::shard::Shard;
use change_peers::{changes_of, raft_change_of, request_of};

/// A command that changes a region through its log.
enum AdminCommand {
    CompactLog(CompactLogRequest),
    /// A membership change. An empty list of changes makes the region leave its joint membership.
    ChangePeers(Vec<PeerChange>),
    Split(BatchSplitRequest),
    Merge(MergeCommand),
    /// A checkpoint for the comparison with this ID.
    Checkpoint(u64),
}

impl AdminCommand {
    fn encode(&self) -> AdminRequest {
        let mut admin = AdminRequest::default();
        match self {
            Self::CompactLog(request) => {
                admin.set_cmd_type(AdminCmdType::CompactLog);
                admin.compact_log = Some(*request);
            }
            Self::ChangePeers(changes) => {
                admin.set_cmd_type(AdminCmdType::ChangePeerV2);
                admin.change_peer_v2 = Some(request_of(changes));
            }
            Self::Split(split) => {
                admin.set_cmd_type(AdminCmdType::BatchSplit);
                admin.splits = Some(split.clone());
            }
            Self::Checkpoint(id) => {
                admin.set_cmd_type(AdminCmdType::StrataCheckpoint);
                admin.strata_comparison_id = *id;
            }
            Self::Merge(command) => {
                admin.set_cmd_type(AdminCmdType::StrataMerge);
                admin.strata_merge = Some(Box::new(command.clone()));
            }
        }
        admin
    }

    /// Decodes an admin command. Returns `None` if this release does not know the command, or if
    /// the command is in the wrong kind of entry (normal or conf change).
    fn decode(admin: AdminRequest, is_conf_change: bool) -> Option<Self> {
        Some(match (admin.cmd_type(), is_conf_change) {
            (AdminCmdType::CompactLog, false) => Self::CompactLog(admin.compact_log?),
            (AdminCmdType::ChangePeerV2, true) => {
                Self::ChangePeers(changes_of(&admin.change_peer_v2?)?)
            }
            (AdminCmdType::BatchSplit, false) => {
                Self::Split(admin.splits.filter(|split| split.right_derive)?)
            }
            (AdminCmdType::StrataMerge, false) => {
                let command = admin.strata_merge;
                Self::Merge(*command.filter(|command| command.step() != Step::Unspecified)?)
            }
            (AdminCmdType::StrataCheckpoint, false) => Self::Checkpoint(admin.strata_comparison_id),
            _ => return None,
        })
    }
}

/// Validates an admin request as far as possible without the region's state.
pub(crate) fn check_admin_form(
    options: &StoreOptions,
    region_id: u64,
    body: &RequestBody,
) -> Result<(), Error> {
    match body {
        RequestBody::ChangePeers { changes } => change_peers::region::check_changes(changes)
            .map_err(|cause| InvalidRequest::PeerChange { region_id, cause }.into()),
        RequestBody::Split { keys, .. } => {
            split::region::check_split_form(options, region_id, keys)
        }
        RequestBody::Merge(command) => merge::propose::check_merge_form(region_id, command),
        RequestBody::Checkpoint { .. } => Ok(()),
        _ => unreachable!("not an admin request: {body:?}"),
    }
}

impl<E: Engine> Peer<E> {
    /// Validates a request against the region's current state, and returns the command to propose.
    /// Returns `None` if the request must wait.
    fn prepare_admin(
        &self,
        context: &StepContext<'_>,
        body: &RequestBody,
    ) -> Result<Option<AdminCommand>, Error> {
        let region_id = self.region.id;
        Ok(Some(match body {
            RequestBody::Merge(request) => {
                return Ok(self
                    .prepare_merge(context, request)?
                    .map(AdminCommand::Merge));
            }
            // Refuse other changes during a merge. Use `NotLeader`, because callers retry that
            // error, whereas they treat `ServerIsBusy` as final.
            _ if self.is_merging() => {
                let leader = None;
                return Err(Error::NotLeader { region_id, leader });
            }
            RequestBody::Checkpoint { comparison_id } => AdminCommand::Checkpoint(*comparison_id),
            RequestBody::ChangePeers { changes } => {
                self.check_proposed_changes(context, changes)?;
                AdminCommand::ChangePeers(changes.clone())
            }
            RequestBody::Split {
                keys,
                ids,
                keep_until_ms,
            } => {
                let mut split = split::region::prepare_split(&self.region, keys, ids.clone())
                    .map_err(|cause| InvalidRequest::Split { region_id, cause })?;
                split.strata_keep_until_ms = *keep_until_ms;
                AdminCommand::Split(split)
            }
            _ => unreachable!("not an admin request: {body:?}"),
        }))
    }

    /// Proposes a command and returns its index. Returns `None` in these cases:
    ///
    /// * Leadership is being transferred or was just lost.
    /// * There are too many uncommitted bytes.
    /// * The command changes the epoch, and an earlier epoch change is not applied yet.
    fn propose_admin(&mut self, context: &StepContext<'_>, admin: &AdminCommand) -> Option<u64> {
        let command = EntryCommand {
            leader_clock_ms: self.view.region_time_ms(context.now),
            region_epoch: self.region.region_epoch,
            commands: Vec::new(),
            admin: Some(admin.encode()),
        };
        let (data, metrics) = (Bytes::from(command.encode_to_vec()), context.metrics);
        let index;
        match admin {
            AdminCommand::Checkpoint(_) => index = self.raft.propose(Bytes::new(), data).ok()?,
            AdminCommand::CompactLog(_) => {
                index = self.raft.propose(Bytes::new(), data).ok()?;
                metrics.log_compactions_proposed.increment();
            }
            AdminCommand::ChangePeers(changes) => {
                let change = ConfChangeV2 {
                    context: data,
                    ..raft_change_of(changes)
                };
                index = self.raft.propose_conf_change(Bytes::new(), change).ok()?;
                if !changes.is_empty() {
                    metrics.peer_change_proposals.increment();
                }
            }
            AdminCommand::Split(_) => {
                // A non-empty entry context makes the Raft core treat the entry like a conf change.
                // The core then waits for the commit index to be synced before it lets the entry be
                // applied (rule `commit-before-change`).
                index = self.raft.propose_change("split".into(), data).ok()?;
                metrics.split_proposals.increment();
                self.admin.hold_writes(index);
            }
            AdminCommand::Merge(command) => {
                index = self.raft.propose_change("merge".into(), data).ok()?;
                if matches!(command.step(), Step::Freeze | Step::Absorb) {
                    self.admin.hold_writes(index);
                }
            }
        }
        Some(index)
    }

    /// Handles an applied change to the region's range, membership or state.
    pub(crate) fn on_region_change(&mut self, context: &mut StepContext<'_>, change: RegionChange) {
        match change {
            // These continue after a flush, which the shard has requested.
            RegionChange::InstallBegun | RegionChange::Skipped => {}
            RegionChange::Conf {
                index,
                change,
                region,
            } => self.on_conf_changed(context, index, &change, region),
            RegionChange::Split(split) => self.on_split(context, split),
            RegionChange::Merge(step) => self.on_merge_applied(context, *step),
            RegionChange::Checkpoint(taken) => self.view.checkpoint_readers.deliver(taken),
            RegionChange::Removed { .. } => self.schedule_destroy(context),
            RegionChange::Halted(damage) => self.on_halted(damage),
            RegionChange::Destroyed => {
                panic!(
                    "region {}: destroyed while its peer is running",
                    self.region.id
                )
            }
        }
    }
}

impl<E: Engine> Shard<E> {
    /// Handles apply progress for a region whose peer is being destroyed: entries were applied, or
    /// the tombstone was synced.
    pub(crate) fn on_applied_without_peer(&mut self, applied: Applied) {
        for change in applied.changes {
            match change {
                RegionChange::Split(split) => self.on_split_of_destroyed(split),
                RegionChange::Merge(step) => self.on_merge_of_destroyed(*step),
                RegionChange::Destroyed
                | RegionChange::Skipped
                | RegionChange::Conf { .. }
                | RegionChange::Removed { .. }
                | RegionChange::Halted(_)
                | RegionChange::Checkpoint(_)
                | RegionChange::InstallBegun => {}
            }
        }
    }
}

impl<E: Engine> ApplyBatch<'_, E> {
    /// Applies an admin entry. The caller has already advanced the applied index to this entry.
    /// `command` is `None` for a conf change entry, which carries the command in its context.
    pub(crate) fn apply_admin(
        &mut self,
        peer: &mut ApplyPeer,
        entry: &Entry,
        command: Option<EntryCommand>,
        waiting: &mut Vec<Waiting>,
    ) -> Result<(), ApplyError> {
        let (region_id, index) = (peer.region.id, entry.index);
        let corrupt = || ApplyError::CorruptEntry { region_id, index };
        let (command, conf) = match command {
            Some(command) => (command, None),
            None => {
                let conf = conf_change_of(entry).ok().flatten().ok_or_else(corrupt)?;
                let command = EntryCommand::decode(conf.context.clone()).map_err(|_| corrupt())?;
                (command, Some(conf))
            }
        };
        // Check for an unknown command before checking the epoch. Newer replicas may execute the
        // command, so this replica must stop instead of just refusing it.
        let admin = AdminCommand::decode(command.admin.ok_or_else(corrupt)?, conf.is_some())
            .ok_or(ApplyError::UnknownEntry { region_id, index })?;
        if let (AdminCommand::ChangePeers(changes), Some(conf)) = (&admin, &conf) {
            let expected = raft_change_of(changes);
            if (expected.transition, &expected.changes) != (conf.transition, &conf.changes) {
                // The entry's conf change and its admin command disagree. Applying both would give
                // the Raft core and the region different memberships.
                return Err(corrupt());
            }
        }
        peer.advance_clock(command.leader_clock_ms);
        let result = match &admin {
            _ if command.region_epoch != peer.region.region_epoch => {
                let current = vec![(*peer.region).clone()];
                Err(Error::EpochNotMatch { region_id, current })
            }
            AdminCommand::Merge(command) => self.apply_merge(peer, command)?,
            _ if peer.is_frozen() => Err(Error::StaleCommand { region_id }),
            AdminCommand::CompactLog(request) => compact_log::compact_log(&mut peer.state, request)
                .then_some(RegionResponse::Done)
                .ok_or(Error::StaleCommand { region_id }),
            _ if peer.merge.is_some() => Err(Error::StaleCommand { region_id }),
            AdminCommand::ChangePeers(changes) => self.apply_change_peers(peer, changes),
            AdminCommand::Split(split) => self.apply_split(peer, split)?,
            AdminCommand::Checkpoint(id) => Ok(self.apply_checkpoint(peer, *id)),
        };
        let is_compaction = matches!(admin, AdminCommand::CompactLog(_));
        if result.is_err() && is_compaction {
            self.metrics.admin_refused.increment();
        }
        if let (Err(_), Some(change)) = (&result, conf) {
            self.changes.push(RegionChange::Conf {
                index,
                change,
                region: None,
            });
        }
        for one in waiting.drain(..) {
            match one {
                Waiting::Admin { reply, .. } if !is_compaction => {
                    let reply = reply.map(|reply| (reply, result.clone()));
                    self.output.replies.extend(reply);
                }
                other => panic!("region {region_id}: {other:?} waits for admin entry {index}"),
            }
        }
        Ok(())
    }
}
