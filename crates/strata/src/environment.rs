//! Reads settings from environment variables. Flags override these settings. Shells and Compose
//! files can create variables that are empty or not valid UTF-8, so both cases are handled.

use crate::args::{DEFAULT_ENDPOINTS, Global};
use crate::exit::{Failure, Outcome};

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

/// Removes empty endpoints, such as the one after a trailing comma. If `STRATA_ENDPOINTS` is empty,
/// as it often is in Compose files, the default endpoints are used.
///
/// # Errors
/// If `--endpoints` contains no endpoint.
pub fn tidy_endpoints(global: &mut Global) -> Outcome {
    global.endpoints.retain(|one| !one.trim().is_empty());
    if !global.endpoints.is_empty() {
        return Ok(());
    }
    let variable = std::env::var_os("STRATA_ENDPOINTS");
    if variable.is_some_and(|value| value.to_string_lossy().trim().is_empty()) {
        let default = DEFAULT_ENDPOINTS.split(',').map(str::to_owned);
        global.endpoints.extend(default);
        return Ok(());
    }
    Err(Failure::CommandLine(
        "--endpoints is empty: expected HOST:PORT,...".into(),
    ))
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
