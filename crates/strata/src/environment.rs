//! Reads settings from environment variables. Flags override these settings. Shells and Compose
//! files can create variables that are empty or not valid UTF-8, so both cases are handled.

use std::path::Path;

use strata_client::CertificateFiles;

use crate::args::{Cli, Command, DEFAULT_ENDPOINTS, Global, keyspace_name};
use crate::exit::{Context, Failure, Outcome};

/// The file of a profile that lists the nodes, as `--endpoints` does.
pub const ENDPOINTS_FILE: &str = "endpoints";

/// Returns the environment variables whose names start with the prefix for settings.
///
/// # Errors
/// If such a variable is not valid UTF-8. Other variables may contain any bytes.
pub fn settings() -> Result<Vec<(String, String)>, Failure> {
    let mut found = Vec::new();
    for (name, value) in std::env::vars_os() {
        let Ok(name) = name.into_string() else {
            continue;
        };
        if !name.starts_with(strata_server::config::ENVIRONMENT_PREFIX) {
            continue;
        }
        let value = value.into_string().map_err(|_| {
            Failure::error(format!(
                "the environment variable {name} is not UTF-8 text: correct or unset it"
            ))
        })?;
        found.push((name, value));
    }
    Ok(found)
}

/// Merges settings from variables and flags. Flags take precedence.
pub fn with_flags(
    mut settings: Vec<(String, String)>,
    flags: Vec<(String, String)>,
) -> Vec<(String, String)> {
    settings.retain(|(name, _)| flags.iter().all(|(flag, _)| flag != name));
    settings.extend(flags);
    settings
}

/// Fills in what the command line leaves to the environment, to `--profile` or to the defaults.
///
/// # Errors
/// A variable or the profile is invalid, or `--endpoints` contains no endpoint.
pub fn complete(cli: &mut Cli) -> Outcome {
    // A node must not present a user's certificate, and the profile may not exist before `init`.
    let is_client = !matches!(
        cli.command,
        Command::Node(_) | Command::Up(_) | Command::Config(_) | Command::Init(_)
    );
    let global = &mut cli.global;
    let profile = (global.profile.clone()).filter(|dir| is_client && !dir.is_empty());
    tidy_endpoints(global)?;
    if let Some(dir) = profile {
        apply_profile(global, Path::new(&dir))?;
    }
    if global.endpoints.is_empty() {
        global.endpoints = split(DEFAULT_ENDPOINTS);
    }
    apply_keyspace(&mut cli.command)
}

fn split(endpoints: &str) -> Vec<String> {
    endpoints.trim().split(',').map(str::to_owned).collect()
}

/// Removes empty endpoints, such as the one after a trailing comma. An empty `STRATA_ENDPOINTS`, as
/// Compose files often have, counts as unset.
fn tidy_endpoints(global: &mut Global) -> Outcome {
    let is_given = !global.endpoints.is_empty();
    global.endpoints.retain(|one| !one.trim().is_empty());
    let variable = std::env::var_os("STRATA_ENDPOINTS");
    let is_blank = variable.is_some_and(|value| value.to_string_lossy().trim().is_empty());
    if is_given && global.endpoints.is_empty() && !is_blank {
        return Err(Failure::CommandLine(
            "--endpoints is empty: expected HOST:PORT,...".into(),
        ));
    }
    Ok(())
}

/// Takes the endpoints and each certificate file from a profile, unless they are given.
fn apply_profile(global: &mut Global, dir: &Path) -> Outcome {
    if global.endpoints.is_empty() {
        let file = dir.join(ENDPOINTS_FILE);
        let text = std::fs::read_to_string(&file)
            .context(format!("cannot read the profile's {}", file.display()))?;
        global.endpoints = split(&text);
    }
    let files = CertificateFiles::in_dir(dir);
    for (path, file) in [
        (&mut global.ca_path, files.ca),
        (&mut global.cert_path, files.certificate),
        (&mut global.key_path, files.key),
    ] {
        path.take_if(|path| path.as_os_str().is_empty());
        path.get_or_insert(file);
    }
    Ok(())
}

/// Applies `STRATA_KEYSPACE` to a command that uses keys, unless a flag selects their space. It never
/// narrows a backup, which would then silently lack the other keyspaces.
fn apply_keyspace(command: &mut Command) -> Outcome {
    let keyspace = match command {
        Command::Kv(args) => &mut args.keyspace,
        Command::Lock(args) => &mut args.keyspace,
        Command::Txn(args) if args.api.is_none() => &mut args.keyspace,
        Command::Undo(args) if args.api.is_none() => &mut args.scope.keyspace,
        Command::Why(args) if args.key.is_some() => &mut args.keyspace,
        _ => return Ok(()),
    };
    let variable = std::env::var_os("STRATA_KEYSPACE").unwrap_or_default();
    if keyspace.is_none() && !variable.is_empty() {
        let name = keyspace_name(&variable.to_string_lossy());
        let invalid = |reason| Failure::CommandLine(format!("STRATA_KEYSPACE: {reason}"));
        *keyspace = Some(name.map_err(invalid)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_overrides_its_environment_variable() {
        let pairs = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
            let owned = pairs.iter();
            owned
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect()
        };
        let found = with_flags(
            pairs(&[("STRATA_A", "z"), ("STRATA_B", "b")]),
            pairs(&[("STRATA_A", "a")]),
        );
        assert_eq!(found, pairs(&[("STRATA_B", "b"), ("STRATA_A", "a")]));
    }
}
