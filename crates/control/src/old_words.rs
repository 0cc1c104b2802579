//! Lets nodes of release 0.8.0, which have no codes, take part in a rolling upgrade.
//!
//! Those nodes find the cause of a refusal by the markers below, so this version's texts must contain them.
//! They send only text too, which the functions below classify. No other code may decide by the words of
//! a node's message.

use strata_proto::stratapb::RepairRemedy;
use strata_proto::stratapb::store_reply::Cause;

pub(crate) const REMOVED_MARKER: &str = " was left out of this cluster";
pub(crate) const LOST_MARKER: &str = " lost its data directory";
pub(crate) const SUPERSEDED_MARKER: &str = " with another data directory";
pub(crate) const OUTDATED_MARKER: &str = " supports only cluster level";
pub(crate) const REVERTED_MARKER: &str = " runs on an older copy of its data directory";
pub(crate) const FLAGS_MARKER: &str = "check --cluster-token and --initial-cluster";
pub(crate) const FORMED_MARKER: &str = ", which has bootstrapped";
pub(crate) const MISADDRESSED_MARKER: &str = "; check --initial-cluster";
pub(crate) const UNCONFIRMED_MARKER: &str = "no member confirms store";
pub(crate) const TIMEOUT_MARKER: &str = "has an election timeout of";
/// Marks a failed probe of a new node whose address accepts connections.
pub const PROBE_CONNECTED: &str = "a process accepts the connection";

/// Classifies the refusal of a handshake.
#[must_use]
pub fn cause(reason: &str) -> Cause {
    // Most markers follow the ID of the store that is at fault, as in "store 1 lost its data directory".
    let before = |marker| {
        reason
            .split_once(marker)?
            .0
            .rsplit(' ')
            .next()?
            .parse()
            .ok()
    };
    let after = |marker| reason.split_once(marker)?.1.split(' ').nth(1)?.parse().ok();
    let has = |marker, cause| reason.contains(marker).then_some(cause);
    (before(LOST_MARKER).or(before(SUPERSEDED_MARKER)))
        .map(Cause::Emptied)
        .or(before(REMOVED_MARKER).map(Cause::Removed))
        .or(before(OUTDATED_MARKER).map(Cause::Outdated))
        .or(before(REVERTED_MARKER).map(Cause::Reverted))
        .or(before(MISADDRESSED_MARKER).map(Cause::OtherStore))
        .or(has(
            FLAGS_MARKER,
            Cause::OtherFlags(reason.contains(FORMED_MARKER)),
        ))
        .or(has(TIMEOUT_MARKER, Cause::OtherTimeout(0)))
        .or(after(UNCONFIRMED_MARKER).map(Cause::Unconfirmed))
        .unwrap_or(Cause::Other(0))
}

/// Returns whether a member has refused a join because no machine responded at the new node's address.
pub(crate) fn found_nobody(refusal: &str) -> bool {
    let others = [
        "Connection refused",
        "another process responds",
        PROBE_CONNECTED,
    ];
    refusal.contains("cannot reach the new node") && !others.iter().any(|it| refusal.contains(it))
}

/// Returns whether a node has refused a call because it does not lead region 1, and knows no leader.
#[must_use]
pub fn is_not_leader(refusal: &str) -> bool {
    refusal.contains("is not leader")
}

/// Classifies the state of a repair in a node's summary.
#[must_use]
pub fn repair_remedy(repair: &str) -> RepairRemedy {
    match repair.contains("strata store drain") {
        true => RepairRemedy::Replace,
        false => RepairRemedy::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the texts with which release 0.8.0 refuses a handshake are still recognized.
    #[test]
    fn refusals_of_the_last_release_are_classified() {
        for (reason, expected) in [
            (
                "store 1 lost its data directory: found incarnation 1, expected 2",
                Cause::Emptied(1),
            ),
            (
                "store 2 at a:1 belongs to another cluster: it knows store 1 with another data directory",
                Cause::Emptied(1),
            ),
            (
                "store 3 was left out of this cluster with `strata store forget`",
                Cause::Removed(3),
            ),
            (
                "store 12 supports only cluster level 9, but the cluster is at 15",
                Cause::Outdated(12),
            ),
            (
                "store 2 expected store 1 at the address of store 4; check --initial-cluster",
                Cause::OtherStore(4),
            ),
            (
                "store 2 belongs to cluster 1, but this is store 3 of cluster 2; check --cluster-token and --initial-cluster",
                Cause::OtherFlags(false),
            ),
            (
                "store 2 belongs to cluster 1, but this is store 3 of cluster 2, which has bootstrapped; check --cluster-token and --initial-cluster",
                Cause::OtherFlags(true),
            ),
            (
                "store 2 has an election timeout of 400 ms, but store 3 has 800 ms",
                Cause::OtherTimeout(0),
            ),
            (
                "store 2 at a:1 belongs to another cluster: the store lists conflict",
                Cause::Other(0),
            ),
            (
                "no member confirms store 5 at a:1, which may have joined a copy of the cluster",
                Cause::Unconfirmed(5),
            ),
            (
                "store 1 runs on an older copy of its data directory; `strata why` shows the repair",
                Cause::Reverted(1),
            ),
            ("x lost its data directory", Cause::Other(0)),
            ("", Cause::Other(0)),
        ] {
            assert_eq!(cause(reason), expected, "{reason}");
        }
    }

    #[test]
    fn repairs_of_the_last_release_are_classified() {
        let manual = "the disk has read errors, but the other replicas are intact: stop the node, and run `strata store drain 2`";
        assert_eq!(repair_remedy(manual), RepairRemedy::Replace);
        assert_eq!(
            repair_remedy("the node rebuilds its data"),
            RepairRemedy::Wait
        );
    }
}
