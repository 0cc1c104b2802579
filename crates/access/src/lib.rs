//! Who may use which keys: users, their grants, and named keyspaces.
//!
//! The [`AccessPolicy`](strata_proto::stratapb::AccessPolicy) is one record, which region 1
//! replicates and every store copies. This crate holds the pure functions over it.
//!
//! | module | responsibility |
//! |---|---|
//! | `raw`, `txn` | the rule for each raw and transactional command |
//! | `quotas` | the puts that exceeded quotas refuse |
//! | `permissions` | what one caller may do under one version of the policy |
//! | `lockout` | the changes that would lock out a store or the caller |
//! | `change` | validates a change, and builds the next version |
//! | `tokens` | the secrets with which users prove their names over HTTP |
//! | `scopes` | the prefixes and keyspaces whose usage is listed |
//! | `policy` | names, limits and lookups |
//!
//! The table of RPCs decides who may call each (`proto/src/rpc/table.rs`). The transaction layer
//! hides locks that name keys which the client may not write (`txn/src/service/granted.rs`).

mod change;
mod lockout;
mod permissions;
mod policy;
mod quotas;
mod raw;
mod scopes;
mod tokens;
mod txn;

pub use change::{ChangeError, apply, check_level, describe, find_scope};
pub use lockout::{check_lockout, may_lock_out};
pub use permissions::{Denied, Grants, Permissions};
pub use policy::{
    DEFAULT_KEYSPACE, KEYSPACE_ID_MAX, PREFIX_BYTES_MAX, check_keyspace_name, check_user_name,
    find_keyspace, find_user, keyspace_name, keyspace_ranges, keyspace_record, name_of, role_name,
    shown, user_name, uses_last_name, writable_prefixes,
};
pub use quotas::{check_quotas, check_raw_quotas, toggle_quotas};
pub use scopes::{listed_scopes, named_scope, scope_name, scope_ranges};
pub use tokens::{
    TOKEN_PREFIX, TokenHash, browser_key, browser_key_hash, has_expired, token_hash, token_id,
    token_secret, token_user,
};

#[cfg(test)]
mod tests;
