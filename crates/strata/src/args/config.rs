//! Arguments of `strata config`.

use clap::Subcommand;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  strata config check strata.toml
  strata config show strata.toml

These commands contact no node. For cluster-wide settings, use `strata cluster get`.")]
pub enum ConfigCommand {
    /// Check a configuration file, together with the STRATA_* environment variables.
    #[command(after_help = "Examples:
  strata config check strata.toml

Invalid settings give exit code 3. Certificate files are not opened.")]
    Check {
        /// TOML configuration file.
        file: PathBuf,
    },
    /// Print the settings with which a node would start on this machine.
    #[command(after_help = "Examples:
  strata config show
  strata config show strata.toml | grep cache

A comment marks each value that is set, or adjusted to the memory and CPUs. On a small disk or with
a low limit of open files, a node reduces some values further, and logs that.")]
    Show {
        /// TOML configuration file; STRATA_* environment variables override it.
        file: Option<PathBuf>,
    },
}
