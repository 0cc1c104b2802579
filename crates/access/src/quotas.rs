//! Space quotas: their state in the policy, and the puts that they refuse.
//!
//! Exceeded quotas come first in the policy, so the others cost a put nothing.

use bytes::Bytes;
use strata_proto::QUOTA_EXCEEDED;
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{AccessPolicy, Quota, RawSpace};
use strata_raftstore::RequestBody;

use crate::scopes::{contains, named_scope, scope_name};

/// Returns the next version of a policy, in which each of `judged` has the opposite state. A quota
/// that was changed since it was judged stays as it is. Returns `None` if all were changed.
#[must_use]
pub fn toggle_quotas(policy: &AccessPolicy, judged: &[Quota]) -> Option<AccessPolicy> {
    let mut next = policy.clone();
    for quota in &mut next.quotas {
        quota.is_exceeded ^= judged.contains(quota);
    }
    next.quotas.sort_by_key(|quota| !quota.is_exceeded);
    next.version += 1;
    (next.quotas != policy.quotas).then_some(next)
}

/// Checks the keys that a command puts.
///
/// # Errors
/// A key's quota is exceeded. The message names that quota.
pub fn check_quotas<'k>(
    policy: &AccessPolicy,
    is_api_v2: bool,
    puts: impl IntoIterator<Item = &'k Bytes> + Clone,
) -> Result<(), String> {
    for quota in policy.quotas.iter().take_while(|quota| quota.is_exceeded) {
        if let Some(scope) = &quota.scope
            && puts
                .clone()
                .into_iter()
                .any(|key| contains(scope, is_api_v2, key))
        {
            return Err(format!(
                "{QUOTA_EXCEEDED}: {} may store {} bytes; delete data, or raise the quota",
                scope_name(&named_scope(policy, scope.clone())),
                quota.limit_bytes
            ));
        }
    }
    Ok(())
}

/// Like [`check_quotas`], for a raw request.
///
/// # Errors
/// As for [`check_quotas`].
pub fn check_raw_quotas(policy: &AccessPolicy, body: &RequestBody) -> Result<(), String> {
    let (
        RequestBody::Write(commands),
        Some(Quota {
            is_exceeded: true, ..
        }),
    ) = (body, policy.quotas.first())
    else {
        return Ok(());
    };
    let is_v2 = |space| space == RawSpace::RawV2;
    commands.iter().try_for_each(|command| match &command.body {
        Some(Body::Write(write)) => {
            let puts = write.mutations.iter().filter(|one| one.value.is_some());
            check_quotas(policy, is_v2(write.space()), puts.map(|put| &put.key))
        }
        Some(Body::CompareAndSwap(swap)) => check_quotas(
            policy,
            is_v2(swap.space()),
            swap.value.as_ref().map(|_| &swap.key),
        ),
        Some(Body::Append(append)) => check_quotas(policy, is_v2(append.space()), [&append.key]),
        Some(Body::Add(add)) => check_quotas(policy, is_v2(add.space()), [&add.key]),
        // Only administrators load pairs, and a restore must not stop halfway.
        Some(
            Body::Load(_)
            | Body::DeleteRange(_)
            | Body::OpenSession(_)
            | Body::System(_)
            | Body::Changes(_),
        )
        | None => Ok(()),
    })
}
