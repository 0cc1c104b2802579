//! A node's command line, from which remedies build their commands.
//!
//! Each summary carries the flags of its node, so the others can still print how to start that node when it
//! is down. An operator pastes such a command into a shell. Only known flags are therefore printed, and
//! their values are quoted.

use std::collections::BTreeMap;

/// The flags of `strata node`, by name and without dashes.
pub type Flags = BTreeMap<String, String>;

/// The flags that must be equal on all nodes of a new cluster.
pub(crate) const BOOTSTRAP: [&str; 4] = ["initial-cluster", "cluster-token", "regions", "replicas"];
/// The flags that describe the node's machine, rather than its place in a cluster.
pub(crate) const MACHINE: [&str; 9] = [
    "addr",
    "advertise-addr",
    "data-dir",
    "labels",
    "config",
    "ca-path",
    "cert-path",
    "key-path",
    "insecure",
];

/// Returns `word` in a form that a shell reads as one word, with control characters replaced.
#[must_use]
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@+".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!(
            "'{}'",
            word.replace('\'', r"'\''").replace(char::is_control, "?")
        ),
    }
}

/// Formats the flags in `names` that the node has, as `--name=value` with a leading space each.
pub(crate) fn shown(flags: &Flags, names: &[&str]) -> String {
    let show = |name: &&str| Some(format!(" --{name}={}", quote(flags.get(*name)?)));
    names.iter().filter_map(show).collect()
}

/// Returns the command that starts a node with these flags, or `None` if they are not known.
pub(crate) fn start(flags: &Flags) -> Option<String> {
    let names = [&["id", "join", "peers"][..], &BOOTSTRAP, &MACHINE].concat();
    (!flags.is_empty()).then(|| format!("strata node{}", shown(flags, &names)))
}

/// Returns the command that stops a node and empties its directory. That command refuses a directory
/// that may hold data, so it is harmless if this advice is outdated or reaches the wrong machine.
pub(crate) fn discard(flags: &Flags) -> Option<String> {
    Some(format!(
        "strata debug discard --data-dir={}",
        quote(flags.get("data-dir")?)
    ))
}

/// Returns the address that a node with these flags gives to others.
pub(crate) fn advertised(flags: &Flags) -> Option<&String> {
    flags.get("advertise-addr").or(flags.get("addr"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_input_flags_of_another_node_stay_text_in_a_command() {
        let flags = [
            ("id", "3"),
            ("data-dir", "/my data/$(reboot)'\n"),
            ("cluster-token", ""),
            ("x;reboot", "1"),
        ];
        let flags = Flags::from(flags.map(|(name, value)| (name.to_owned(), value.to_owned())));
        assert_eq!(
            start(&flags).unwrap(),
            r"strata node --id=3 --cluster-token='' --data-dir='/my data/$(reboot)'\''?'"
        );
        assert_eq!(start(&Flags::new()), None);
    }
}
