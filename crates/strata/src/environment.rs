//! Settings from environment variables. Shells and compose files create empty variables and ones that are
//! no text; flags override variables.

use crate::args::{DEFAULT_ENDPOINTS, Global};
use crate::exit::{Failure, Outcome};

/// The variables with the prefix of settings.
///
/// # Errors
/// Names a variable with that prefix whose value is no UTF-8. Other variables may hold any bytes.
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

/// Settings from variables, overridden by those from flags.
pub fn with_flags(
    mut settings: Vec<(String, String)>,
    flags: Vec<(String, String)>,
) -> Vec<(String, String)> {
    settings.retain(|(name, _)| flags.iter().all(|(flag, _)| flag != name));
    settings.extend(flags);
    settings
}

/// Removes empty endpoints, such as after a trailing comma. An empty variable, as compose files create it,
/// means the default endpoints.
///
/// # Errors
/// When `--endpoints` names none.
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
    fn a_flag_wins_over_its_variable() {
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
