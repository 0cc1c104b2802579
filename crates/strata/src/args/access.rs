//! Arguments of `strata tenant`, `strata user`, `strata token`, `strata auth` and `strata keyspace`.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use strata_access::{KEYSPACE_ID_MAX, check_keyspace_name, check_user_name, role_name};
use strata_proto::stratapb::Role;

use super::units;

fn user_name(word: &str) -> Result<String, String> {
    check_user_name(word).map(|()| word.to_owned())
}

pub fn keyspace_name(word: &str) -> Result<String, String> {
    check_keyspace_name(word).map(|()| word.to_owned())
}

fn role() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(Role::RANKED.map(role_name)).map(|word| {
        let mut roles = Role::RANKED.into_iter();
        (roles.find(|role| role_name(*role) == word)).expect("only a role's name is possible")
    })
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata tenant add blog > blog.token")]
pub enum TenantCommand {
    /// Give an application a keyspace and a user of the same name, and print a token for it.
    ///
    /// This combines `keyspace create`, `user add`, `user grant` and `token create`. It refuses a name
    /// that is in use. Remove a tenant with `user remove` and `keyspace delete`.
    #[command(after_help = "Examples:
  strata tenant add blog > blog.token
  strata tenant add trial --ttl 30d")]
    Add {
        /// Name of the keyspace and of the user.
        #[arg(value_parser = keyspace_name)]
        name: String,
        /// Time until the token expires, in seconds or with a unit; by default, it never does.
        #[arg(long, value_name = "DURATION", value_parser = units::seconds(1..=u32::MAX.into()))]
        ttl: Option<u64>,
    },
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata user add shop
  strata user grant shop --prefix shop/
  strata user list

A user is the common name of a client certificate, or its first URI or DNS name if it has none.
A cluster that began without TLS enforces roles and grants only after `strata auth enable`.")]
pub enum UserCommand {
    /// Add a user.
    ///
    /// A client may use only the keys of its grants. A viewer may see the cluster's health, and
    /// changes nothing. An admin may use all keys and manage the cluster. A node may also act as a
    /// store.
    #[command(after_help = "Examples:
  strata user add shop
  strata user add support --role viewer
  strata user add alice --role admin
  strata user add node-1 --role node")]
    Add {
        /// User name; a certificate for the user must have it.
        #[arg(value_parser = user_name)]
        name: String,
        /// What the user may do.
        #[arg(long, default_value = "client", value_parser = role())]
        role: Role,
    },
    /// Remove a user with its grants and tokens; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata user remove shop")]
    Remove {
        /// User name.
        #[arg(value_parser = user_name)]
        name: String,
    },
    /// List all users with their roles and grants.
    #[command(after_help = "Examples:
  strata user list
  strata user list --format json")]
    #[command(alias = "ls")]
    List,
    /// Let a client use the keys with a prefix, or a keyspace.
    ///
    /// Any two granted prefixes must be equal or disjoint, and a transaction must stay within one
    /// grant. Repeat the command to change whether a grant is read-only.
    #[command(after_help = "Examples:
  strata user grant shop --prefix shop/
  strata user grant reports --prefix 00ff --hex --read-only
  strata user grant billing --keyspace billing")]
    Grant {
        #[command(flatten)]
        grant: GrantArgs,
        /// Allow only reads.
        #[arg(long)]
        read_only: bool,
    },
    /// Revoke a grant; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata user revoke shop --prefix shop/
  strata user revoke billing --keyspace billing")]
    Revoke(GrantArgs),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("keys").required(true).args(["prefix", "keyspace"]))]
pub struct GrantArgs {
    /// User name.
    #[arg(value_parser = user_name)]
    pub name: String,
    /// Select the raw and transactional API v1 keys that have this prefix; an empty string selects
    /// all of them.
    #[arg(long)]
    pub prefix: Option<String>,
    /// Interpret the prefix as hexadecimal.
    #[arg(long, conflicts_with = "keyspace")]
    pub hex: bool,
    /// Select the raw and transactional keys of this API v2 keyspace.
    #[arg(long, value_parser = keyspace_name)]
    pub keyspace: Option<String>,
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata token create shop
  strata token list

A token proves a user's name to the HTTP API, as `Authorization: Bearer TOKEN`, and to the login
form of the pages. TiKV's clients and this command line use certificates.")]
pub enum TokenCommand {
    /// Print a new token for a user. The cluster stores only its hash, and cannot show it again.
    #[command(after_help = "Examples:
  strata token create shop > shop.token
  strata token create support --ttl 30d")]
    Create {
        /// User name.
        #[arg(value_parser = user_name)]
        user: String,
        /// Time until the token expires, in seconds or with a unit; by default, it never does.
        #[arg(long, value_name = "DURATION", value_parser = units::seconds(1..=u32::MAX.into()))]
        ttl: Option<u64>,
    },
    /// List the IDs of all tokens, with their users and expiry.
    #[command(after_help = "Examples:
  strata token list
  strata token list --format json")]
    #[command(alias = "ls")]
    List,
    /// Revoke a token, and end its watches and waits; exit with code 1 if it does not exist.
    #[command(after_help = "Examples:
  strata token revoke 5f1c09a7e3b2d864")]
    Revoke {
        /// ID from `strata token list`, or the token itself.
        id: String,
    },
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata auth status
  strata auth enable")]
pub enum AuthCommand {
    /// Enforce roles and grants.
    ///
    /// Every store must be running and require TLS. The command is refused if it would lock out a
    /// store or you. Run `strata auth status` first, to see which other callers it would lock out.
    #[command(after_help = "Examples:
  strata auth enable")]
    Enable,
    /// Stop enforcing roles and grants. Users and grants are kept.
    #[command(after_help = "Examples:
  strata auth disable")]
    Disable,
    /// Choose which name is the user of a certificate with several common names.
    ///
    /// The default is the last, as in Go and etcd. If version 0.4.0 enabled access control, it is the
    /// first. The command is refused if it would lock out a store or you.
    #[command(after_help = "Examples:
  strata auth common-name last")]
    CommonName {
        /// Position of the name in the certificate's subject.
        #[arg(value_parser = ["first", "last"])]
        position: String,
    },
    /// Show whether access control is enabled, the state of each store, and which callers are
    /// refused.
    #[command(after_help = "Examples:
  strata auth status
  strata auth status --format json")]
    Status,
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata keyspace create billing
  strata txn put --keyspace billing greeting hello
  strata keyspace list

Each keyspace of API v2 has its own raw and transactional keys. DEFAULT always exists.")]
pub enum KeyspaceCommand {
    /// Create a keyspace, unless it exists.
    #[command(after_help = "Examples:
  strata keyspace create billing")]
    Create {
        #[command(flatten)]
        keyspace: KeyspaceName,
        /// Keyspace ID to use. Before restoring a salvaged archive, use this to give a name to each
        /// keyspace ID in the archive.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(KEYSPACE_ID_MAX)))]
        id: Option<u32>,
    },
    /// List all keyspaces.
    #[command(after_help = "Examples:
  strata keyspace list
  strata keyspace list --format json")]
    #[command(alias = "ls")]
    List,
    /// Close a keyspace to clients. Its data is kept.
    #[command(after_help = "Examples:
  strata keyspace disable billing")]
    Disable(KeyspaceName),
    /// Reopen a disabled keyspace.
    #[command(after_help = "Examples:
  strata keyspace enable billing")]
    Enable(KeyspaceName),
    /// Permanently delete a disabled keyspace, with its data and its grants.
    ///
    /// Waits until the data is deleted. If the command is interrupted, repeat it.
    #[command(after_help = "Examples:
  strata keyspace disable billing
  strata keyspace delete billing")]
    Delete(KeyspaceName),
}

#[derive(Debug, Args)]
pub struct KeyspaceName {
    /// Keyspace name: up to 64 ASCII letters, digits, hyphens and underscores.
    #[arg(value_parser = keyspace_name)]
    pub name: String,
}

#[cfg(test)]
mod tests {
    use crate::args::Cli;
    use clap::Parser;

    #[test]
    fn grant_requires_either_a_prefix_or_a_keyspace() {
        for verb in ["grant", "revoke"] {
            let parse = |more: &[&str]| {
                Cli::try_parse_from(["strata", "user", verb, "shop"].iter().chain(more)).is_ok()
            };
            assert!(parse(&["--prefix", "00", "--hex"]));
            assert!(parse(&["--keyspace", "k"]));
            assert!(!parse(&[]));
            assert!(!parse(&["--prefix", "p", "--keyspace", "k"]));
            assert!(!parse(&["--keyspace", "k", "--hex"]));
            assert!(!parse(&["--keyspace", "a/b"]));
        }
    }
}
