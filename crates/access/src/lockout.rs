//! Refuses policy changes that would lock out a store. Also keeps a caller from locking itself out
//! by enabling access control.

use strata_proto::stratapb::{AccessPolicy, Role, StoreAccess};

use crate::policy::{count_role, find_user, role_name, user_name, uses_last_name};

/// Returns whether replacing the policy `known` with `next` could lock out a store. If so, the
/// stores must be asked for their user names before the change is made. Three changes carry this
/// risk: enabling access control and, while it is enabled, removing a user with the node role or
/// choosing another common name.
#[must_use]
pub fn may_lock_out(known: &AccessPolicy, next: &AccessPolicy) -> bool {
    next.enabled
        && (!known.enabled
            || count_role(next, Role::Node) < count_role(known, Role::Node)
            || uses_last_name(next) != uses_last_name(known))
}

/// Checks that all `stores` and the `caller` can still work under the policy `next`.
///
/// # Errors
/// Describes the first problem found, and how to fix it.
pub fn check_lockout(
    next: &AccessPolicy,
    caller: &str,
    stores: &[StoreAccess],
) -> Result<(), String> {
    if let Some(StoreAccess {
        store_id, error, ..
    }) = stores.iter().find(|store| !store.error.is_empty())
    {
        return Err(format!(
            "every store must confirm this change, but store {store_id} did not respond ({error}): \
             start it, or remove it with `strata store forget`"
        ));
    }
    if let Some(store) = stores.iter().find(|store| !store.requires_tls) {
        return Err(format!(
            "store {} accepts plaintext connections: configure TLS on every node, without \
             security.transition",
            store.store_id
        ));
    }
    let needs = stores
        .iter()
        .map(|store| {
            (
                format!("store {}", store.store_id),
                user_name(next, &store.user, store.user_names.as_ref()),
                Role::Node,
            )
        })
        .chain([("you".to_owned(), caller, Role::Admin)]);
    let mut missing = Vec::<(&str, String)>::new();
    for (who, name, role) in needs {
        if name.is_empty() {
            return Err(format!(
                "this would lock out {who}: the certificate has no valid common name, URI or DNS name"
            ));
        }
        let has_role = find_user(next, name).is_some_and(|user| user.role().includes(role));
        if !has_role && missing.iter().all(|(known, _)| *known != name) {
            let role = role_name(role);
            missing.push((name, format!("{who} (user {name:?} needs the role {role})")));
        }
    }
    let missing = Vec::from_iter(missing.into_iter().map(|(_, text)| text));
    match missing.is_empty() {
        true => Ok(()),
        false => Err(format!("this would lock out {}", missing.join(", "))),
    }
}
