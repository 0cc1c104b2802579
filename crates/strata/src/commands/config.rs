//! `strata config`: loads the settings as a node does, without starting one.

use crate::args::{ConfigCommand, Global};
use crate::connect::certificates;
use crate::exit::{Failure, Outcome};
use crate::{environment, output};
use serde_json::json;
use std::path::Path;
use strata_client::{CertificateFiles, Security};
use strata_server::config::Config;

/// Runs one subcommand.
pub fn run(global: &Global, command: &ConfigCommand) -> Outcome {
    let file = match command {
        ConfigCommand::Check { file } => Some(file.as_path()),
        ConfigCommand::Show { file } => file.as_deref(),
    };
    let (config, warnings) = load(global, file)?;
    for warning in warnings.into_iter().chain(unusable_certificates(&config)) {
        output::note(&format!("warning: {warning}"));
    }
    match command {
        ConfigCommand::Check { .. } => crate::commands::kv::done(global),
        ConfigCommand::Show { .. } => show(global, &config),
    }
}

/// Returns the certificate files that the settings name, if they turn TLS on.
pub fn certificate_files(config: &Config) -> Option<CertificateFiles> {
    let paths = &config.security;
    (!paths.ca_path.is_empty()).then(|| CertificateFiles {
        ca: (&paths.ca_path).into(),
        certificate: (&paths.cert_path).into(),
        key: (&paths.key_path).into(),
    })
}

/// Returns why a node could not load its certificates. That is no error, because the settings may be
/// meant for another machine.
fn unusable_certificates(config: &Config) -> Option<String> {
    Some(format!(
        "a node would not start on this machine: {}",
        Security::read(certificate_files(config)?).err()?
    ))
}

/// Prints the settings. The text form is a valid configuration file.
fn show(global: &Global, loaded: &Config) -> Outcome {
    let mut effective = loaded.clone();
    effective.fit_to_machine();
    let mut json = json!({});
    let mut lines = Vec::new();
    for ((key, text), (_, before)) in effective.values().zip(loaded.values()) {
        let comment = if text != before {
            "  # derived"
        } else if loaded.explicit.contains(key.name) {
            "  # set"
        } else {
            ""
        };
        let number = serde_json::from_str(&text).ok().filter(|_| key.bare);
        let value = number.unwrap_or_else(|| json!(text));
        lines.push(format!("{} = {value}{comment}", key.name));
        json[key.name] = value;
    }
    output::print(global.format, &json, || lines.join("\n"))
}

/// Loads a node's settings from a file, the environment and the TLS flags. Also returns warnings.
pub fn load(global: &Global, file: Option<&Path>) -> Result<(Config, Vec<String>), Failure> {
    // Convert the TLS flags to their environment variables, so that they are validated together
    // with the other settings.
    let flags = certificates(global)?.map(|files| {
        let named = [
            ("CA_PATH", files.ca),
            ("CERT_PATH", files.certificate),
            ("KEY_PATH", files.key),
        ];
        named.map(|(name, path)| {
            (
                format!("STRATA_SECURITY_{name}"),
                path.display().to_string(),
            )
        })
    });
    let flags = flags.into_iter().flatten().collect();
    let environment = environment::with_flags(environment::settings()?, flags);
    Config::load(file, environment).map_err(Failure::error)
}
