//! Parses the command line, with short help and with suggestions for users of other tools.

use crate::args::Cli;
use clap::error::{ContextKind, ErrorKind};
use clap::{Command, CommandFactory, Parser};
use std::ffi::OsString;

/// Parses `words`, which start with the binary's name.
pub fn parse(words: &[OsString]) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(words).map_err(|error| {
        let better = match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                short_help(words)
            }
            ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => suggest(words, &error),
            _ => None,
        };
        better.unwrap_or(error)
    })
}

/// Returns a subcommand's help with only the names of the global options. Returns `None` for the
/// top-level help, which describes them.
fn short_help(words: &[OsString]) -> Option<clap::Error> {
    const HEADING: &str = "Global options (see `strata --help`):";
    fn add_footer(command: Command, footer: &str) -> Command {
        let examples = command.get_after_help().cloned().unwrap_or_default();
        command
            .after_help(format!("{examples}\n\n{footer}"))
            .mut_subcommands(|child| add_footer(child, footer))
    }
    let root = Cli::command();
    let flags = Vec::from_iter(root.get_arguments().filter_map(clap::Arg::get_long));
    let footer = format!("{HEADING}\n  --{}", flags.join(" --"));
    let help = root
        .mut_args(|flag| flag.hide(true))
        .mut_subcommands(|child| add_footer(child, &footer))
        .try_get_matches_from(words)
        .err()?;
    help.to_string().contains(HEADING).then_some(help)
}

/// Suggests by meaning where clap would suggest by spelling, such as `auth` for `put`.
fn suggest(words: &[OsString], error: &clap::Error) -> Option<clap::Error> {
    let unknown = error.get(ContextKind::InvalidSubcommand);
    let unknown = unknown.or(error.get(ContextKind::InvalidArg))?.to_string();
    let root = Cli::command();
    let mut before = words.iter().skip(1).take_while(|word| **word != *unknown);
    let parent = before.find_map(|word| root.find_subcommand(word));
    let advice = match (parent.map_or("", Command::get_name), unknown.as_str()) {
        (_, "--cacert" | "--ca") => "use --ca-path",
        (_, "--cert") => "use --cert-path",
        (_, "--key") => "for a TLS key, use --key-path",
        (_, "-w" | "--write-out" | "--json") => "use --format json",
        (_, "--host" | "--pd") => "use --endpoints HOST:PORT",
        ("", "endpoint" | "health" | "info" | "ping") | ("cluster", "status" | "info") => {
            "use `strata status`"
        }
        ("", "nodes" | "members") | ("node" | "store", "status" | "list" | "ls") => {
            "use `strata store list`"
        }
        ("node" | "store", "add") => "use `strata node --join`",
        ("node" | "store", "remove") => "use `strata store drain`",
        ("", "snapshot" | "restore") => "use `strata backup`",
        ("", "start" | "server") => "use `strata up` or `strata node`",
        ("", "keys") => "use `strata kv scan` or `strata txn scan`",
        ("kv" | "txn", "keys") => "use `scan --keys-only`",
        ("kv" | "txn", "count") => "use `scan --count`",
        ("kv" | "txn", "exists") => "use `get`, which exits with 1 if the key does not exist",
        ("kv" | "txn", "EX" | "ex") => "use --ttl",
        ("" | "txn", "lease" | "expire") | ("txn", "--ttl") => "use `strata txn put --ttl`",
        ("kv", "lease" | "expire") => "use `strata kv put --ttl`",
        ("kv" | "txn", "lock") | ("", "elect") => "use `strata lock`",
        ("kv", "watch") => "use `strata txn watch`, because raw keys cannot be watched",
        ("", _) => &nested(&root, &unknown)?,
        _ => return None,
    };
    let text = error.to_string();
    let problem = text.lines().next()?.trim_start_matches("error: ");
    Some(clap::Error::raw(
        error.kind(),
        format!("{problem}; {advice}"),
    ))
}

/// Suggests the subcommands of `kv` and `txn` that have this name or alias.
fn nested(root: &Command, name: &str) -> Option<String> {
    let found = Vec::from_iter(["kv", "txn"].into_iter().filter_map(|parent| {
        let command = root.find_subcommand(parent)?.find_subcommand(name)?;
        Some(format!("`strata {parent} {}`", command.get_name()))
    }));
    (!found.is_empty()).then(|| format!("use {}", found.join(" or ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(line: &str) -> Option<String> {
        let words = Vec::from_iter(format!("strata {line}").split(' ').map(OsString::from));
        parse(&words).err().map(|error| error.to_string())
    }

    #[test]
    fn habits_from_other_tools_work_or_get_a_suggestion() {
        for line in [
            "kv set a b --ttl 10m --timeout 5s",
            "txn del a --prefix",
            "kv get --prefix a --count-only",
            "kv ls",
            "member list",
            "version",
        ] {
            assert_eq!(message(line), None, "{line}");
        }
        for (line, advice) in [
            ("put user b", "`strata kv put` or `strata txn put`"),
            ("--format json ttl a", "`strata kv ttl`"),
            ("status --cacert=ca.pem", "--ca-path"),
            ("node status", "`strata store list`"),
            ("member remove 3", "`strata store drain`"),
            ("kv get a --count", "--prefix"),
            ("stauts", "'status'"),
        ] {
            let message = message(line).unwrap();
            assert!(message.contains(advice), "{line}: {message}");
        }
    }

    #[test]
    fn only_the_top_level_help_describes_global_options() {
        assert!(message("--help").unwrap().contains("Node addresses"));
        for line in ["kv get --help", "help txn get", "kv"] {
            let help = message(line).unwrap();
            assert!(
                help.contains("--endpoints") && !help.contains("Node addresses"),
                "{help}"
            );
        }
    }
}
