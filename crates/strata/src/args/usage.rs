//! Arguments of `strata usage` and `strata quota`.

use clap::{ArgGroup, Args, Subcommand};

use super::access::keyspace_name;
use super::units;

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Select the raw and transactional keys with this prefix, in API v1 or in the keyspace.
    #[arg(long)]
    pub prefix: Option<String>,
    /// Interpret the prefix as hexadecimal.
    #[arg(long, requires = "prefix")]
    pub hex: bool,
    /// Select the raw and transactional keys of this API v2 keyspace.
    #[arg(long, value_parser = keyspace_name)]
    pub keyspace: Option<String>,
}

fn required_keys() -> ArgGroup {
    ArgGroup::new("keys")
        .required(true)
        .multiple(true)
        .args(["prefix", "keyspace"])
}

/// Refuses a bare number, with which `100` would stop an application that was meant to get 100 GB.
fn limit(word: &str) -> Result<u64, String> {
    if word.parse::<u64>().is_ok() {
        return Err("expected a size with a unit, such as 10GiB".to_owned());
    }
    units::bytes(0..=u64::MAX)(word)
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata quota set 10GiB --keyspace billing
  strata quota list")]
pub enum QuotaCommand {
    /// Limit the space of a prefix or keyspace.
    ///
    /// Within a minute of exceeding the limit, puts to those keys are refused. Reads and deletions
    /// continue, and puts resume once the data fits.
    #[command(group = required_keys(), after_help = "Examples:
  strata quota set 10GiB --keyspace billing
  strata quota set 500MB --prefix shop/")]
    Set {
        /// Maximum size of one copy of the data, as `strata usage` shows it.
        #[arg(value_parser = limit)]
        size: u64,
        #[command(flatten)]
        scope: UsageArgs,
    },
    /// List the quotas with their usage.
    #[command(
        alias = "ls",
        after_help = "Examples:
  strata quota list"
    )]
    List,
    /// Remove a quota; exit with code 1 if it does not exist.
    #[command(group = required_keys(), after_help = "Examples:
  strata quota remove --prefix shop/")]
    Remove(UsageArgs),
}
