//! The latest changes that users have made through this node. Summaries carry them to the events of
//! every node's status page.

use parking_lot::Mutex;
use strata_access::name_of;
use strata_keys::Space;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{AccessPolicy, ChangeKeyspaceRequest, ScopedRestore, UserAction};
use strata_scheduler::is_undo;

use crate::wall_clock::wall_clock_ms;

/// If more actions than this fall between two summaries, the earlier ones are only in the log.
const ACTIONS_MAX: usize = 16;
const TEXT_CHARS_MAX: usize = 200;

#[derive(Default)]
pub struct Actions(Mutex<Vec<UserAction>>);

impl Actions {
    pub(super) fn add(&self, text: &str) {
        let mut actions = self.0.lock();
        let number = actions.last().map_or(1, |last| last.number + 1);
        if actions.len() == ACTIONS_MAX {
            actions.remove(0);
        }
        actions.push(UserAction {
            number,
            at_ms: wall_clock_ms(),
            text: text.chars().take(TEXT_CHARS_MAX).collect(),
        });
    }

    pub fn list(&self) -> Vec<UserAction> {
        self.0.lock().clone()
    }
}

/// Describes the beginning of a restore or an undo.
pub(crate) fn describe_restore(restore: &ScopedRestore, policy: &AccessPolicy) -> String {
    let first = restore.ranges.first().cloned().unwrap_or_default();
    let keys = match Space::ALL[first.space() as usize].user_key(&first.start) {
        (None, []) => "all keys".to_owned(),
        (None, prefix) => name_of("", prefix),
        (Some(0), prefix) => name_of(strata_access::DEFAULT_KEYSPACE, prefix),
        (Some(id), prefix) => match policy.keyspaces.iter().find(|known| known.id == id) {
            Some(keyspace) => name_of(&keyspace.name, prefix),
            None => format!("the new keyspace with ID {id}"),
        },
    };
    match is_undo(restore) {
        true => format!("began an undo of {keys} to timestamp {}", restore.timestamp),
        false => format!("began a restore of {keys}"),
    }
}

/// Describes the change of a keyspace, unless it is only a step of a restore.
pub(crate) fn describe_keyspace_change(request: &ChangeKeyspaceRequest) -> Option<String> {
    let verb = match request.action() {
        Action::Create => "created",
        Action::Disable => "disabled",
        Action::Enable => "enabled",
        Action::Delete => "deleted",
        Action::Reserve | Action::CheckCreate => return None,
    };
    Some(format!("{verb} keyspace {:?}", request.name))
}

pub(crate) fn describe_cluster_change(change: Change) -> String {
    match change {
        Change::Drain(id) => format!("began to drain store {id}"),
        Change::CancelDrain(id) => format!("cancelled the drain of store {id}"),
        Change::Replicas(count) => format!("set the number of replicas to {count}"),
        Change::Paused(true) => "paused scheduling".to_owned(),
        Change::Paused(false) => "resumed scheduling".to_owned(),
        Change::Merges(true) => "enabled merges".to_owned(),
        Change::Merges(false) => "disabled merges".to_owned(),
    }
}
