//! Tells why a handshake was refused.
//!
//! A refusal travels as text, and is worded from the refusing side. For example, a node that has lost its
//! disk refuses a healthy member with "it knows store 1 with another data directory". Shown as it is, that
//! text would blame the healthy member. [`Refusal::parse`] therefore extracts who is wrong, and in which way.
//!
//! Version 0.8.0 sends the same words, so the markers must not change.

pub(super) const REMOVED_MARKER: &str = " was left out of this cluster";
pub(super) const LOST_MARKER: &str = " lost its data directory";
pub(super) const SUPERSEDED_MARKER: &str = " with another data directory";
pub(super) const OUTDATED_MARKER: &str = " supports only cluster level";
pub(super) const REVERTED_MARKER: &str = " runs on an older copy of its data directory";
pub(super) const FLAGS_MARKER: &str = "check --cluster-token and --initial-cluster";
pub(super) const FORMED_MARKER: &str = ", which has bootstrapped";
pub(super) const MISADDRESSED_MARKER: &str = "; check --initial-cluster";
pub(super) const UNCONFIRMED_MARKER: &str = "no member confirms store";
pub(super) const TIMEOUT_MARKER: &str = "has an election timeout of";

/// Why two running nodes do not connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The store with this ID runs on another data directory than the one with which it became a
    /// member.
    Emptied(u64),
    /// The store with this ID was drained or forgotten.
    Removed(u64),
    /// The store with this ID runs a binary that is too old for the cluster level.
    Outdated(u64),
    /// The store with this ID runs on an older copy of its data directory.
    Reverted(u64),
    /// The store with this ID listens at the address at which another store was expected.
    OtherStore(u64),
    /// The two nodes were bootstrapped with different flags.
    OtherFlags,
    /// The two nodes have different election timeouts.
    OtherTimeout,
    /// The refusing node does not know the other's store, and reaches no member that does.
    Unconfirmed,
    /// The handshake was refused for any other reason, for example because one node belongs to a
    /// copy of the cluster.
    Other,
}

impl Refusal {
    /// Classifies the reason that either side of a handshake gave.
    #[must_use]
    pub fn parse(reason: &str) -> Self {
        // In the text of some refusals, a fixed phrase follows the ID of the store that is at
        // fault, as in "store 1 lost its data directory". This extracts the ID before such a
        // phrase.
        let subject = |marker| {
            reason
                .split_once(marker)?
                .0
                .rsplit(' ')
                .next()?
                .parse()
                .ok()
        };
        let contains = |marker, refusal| reason.contains(marker).then_some(refusal);
        (subject(LOST_MARKER).or(subject(SUPERSEDED_MARKER)))
            .map(Refusal::Emptied)
            .or(subject(REMOVED_MARKER).map(Refusal::Removed))
            .or(subject(OUTDATED_MARKER).map(Refusal::Outdated))
            .or(subject(REVERTED_MARKER).map(Refusal::Reverted))
            .or(subject(MISADDRESSED_MARKER).map(Refusal::OtherStore))
            .or(contains(FLAGS_MARKER, Refusal::OtherFlags))
            .or(contains(TIMEOUT_MARKER, Refusal::OtherTimeout))
            .or(contains(UNCONFIRMED_MARKER, Refusal::Unconfirmed))
            .unwrap_or(Refusal::Other)
    }

    /// Returns whether a refusal for other flags comes from a member of a cluster that has bootstrapped, and
    /// may therefore hold data.
    #[must_use]
    pub fn is_by_member(reason: &str) -> bool {
        reason.contains(FORMED_MARKER)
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
                Refusal::Emptied(1),
            ),
            (
                "store 2 at a:1 belongs to another cluster: it knows store 1 with another data directory",
                Refusal::Emptied(1),
            ),
            (
                "store 3 was left out of this cluster with `strata store forget`",
                Refusal::Removed(3),
            ),
            (
                "store 12 supports only cluster level 9, but the cluster is at 15",
                Refusal::Outdated(12),
            ),
            (
                "store 2 expected store 1 at the address of store 4; check --initial-cluster",
                Refusal::OtherStore(4),
            ),
            (
                "store 2 belongs to cluster 1, but this is store 3 of cluster 2; check --cluster-token and --initial-cluster",
                Refusal::OtherFlags,
            ),
            (
                "store 2 has an election timeout of 400 ms, but store 3 has 800 ms",
                Refusal::OtherTimeout,
            ),
            (
                "store 2 at a:1 belongs to another cluster: the store lists conflict",
                Refusal::Other,
            ),
            (
                "no member confirms store 5 at a:1, which may have joined a copy of the cluster",
                Refusal::Unconfirmed,
            ),
            (
                "store 1 runs on an older copy of its data directory; `strata why` shows the repair",
                Refusal::Reverted(1),
            ),
            ("x lost its data directory", Refusal::Other),
            ("", Refusal::Other),
        ] {
            assert_eq!(Refusal::parse(reason), expected, "{reason}");
        }
    }
}
