//! Node settings. The configuration file overrides the defaults, and the environment overrides
//! both.
//!
//! The file is TOML, with one table per section. An invalid value or unknown key is rejected with
//! its line number, and the most similar known key is suggested. Each key can also be set with the
//! environment variable `STRATA_SECTION_KEY`. An unknown variable with that prefix only causes a
//! warning, because other software may use the prefix too.
//!
//! `keys` lists the settings, `value` defines their types, and `sizing` derives values from the
//! machine.

pub mod file_limit;
mod keys;
pub(crate) mod machine;
pub(crate) mod options;
pub mod settings;
pub mod sizing;
mod value;
pub mod volume;

use std::path::Path;

use toml::de::{DeTable, DeValue};

pub use keys::{
    ApiConfig, Config, KEYS, Key, LogConfig, RaftConfig, SECTIONS, SchedulerConfig, SecurityConfig,
    ServerConfig, SetError, SnapshotConfig, StorageConfig, StoreConfig, TransportConfig,
};
pub use options::check_address;
pub use value::{ApiV1, LogFormat, LogLevel, RaftEngine, ReadMode, Setting, Size, Switch};

/// Prefix of the environment variables that override settings.
pub const ENVIRONMENT_PREFIX: &str = "STRATA_";

/// Environment variables that have the settings' prefix, but belong to the CLI or the build
/// scripts.
const OTHER_VARIABLES: &[&str] = &[
    "STRATA_ENDPOINTS",
    "STRATA_KEYSPACE",
    "STRATA_PROFILE",
    "STRATA_BIN",
    "STRATA_CACHE",
];

/// Maximum number of bytes that one Raft entry may write or return, summed over its commands.
const REWRITES_MAX_BYTES: u64 = 1 << 30;

/// Why the settings were rejected. Each message is one line that says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration file {path}: {reason}")]
    Unreadable {
        /// Path of the file.
        path: String,
        /// The operating system's error message.
        reason: String,
    },
    /// The file is not valid TOML.
    #[error("{path} line {line}: {reason}")]
    Malformed {
        /// Path of the file.
        path: String,
        /// Line number, starting at 1.
        line: usize,
        /// The parser's error message, on one line.
        reason: String,
    },
    /// The file names a setting that does not exist.
    #[error("{path} line {line}: unknown key {key}; did you mean {nearest}?")]
    UnknownKey {
        /// Path of the file.
        path: String,
        /// Line number, starting at 1.
        line: usize,
        /// The key as written in the file.
        key: String,
        /// The known key with the smallest edit distance.
        nearest: &'static str,
    },
    /// A value is invalid for its setting.
    #[error("{place}: invalid value for {key}: {reason}")]
    BadValue {
        /// File and line, or the environment variable.
        place: String,
        /// Name of the setting.
        key: String,
        /// A description of the expected value.
        reason: String,
    },
    /// Two settings contradict each other.
    #[error("invalid configuration: {0}")]
    Contradiction(String),
}

/// Minimum region split size, in bytes. A smaller value most likely has a mistyped unit.
const REGION_SPLIT_MIN: u64 = 64 << 10;

impl RaftConfig {
    /// Returns the minimum election timeout. A replica also refuses to vote for this long after it
    /// hears from a leader (Raft dissertation, section 6.4.1).
    #[must_use]
    pub fn election_timeout(&self) -> std::time::Duration {
        self.tick_interval * self.election_ticks as u32
    }
}

impl Config {
    /// Returns the names in `server.http-hosts`.
    pub fn http_hosts(&self) -> impl Iterator<Item = &str> {
        self.server
            .http_hosts
            .split(',')
            .map(str::trim)
            .filter(|host| !host.is_empty())
    }

    /// Loads the defaults, then `file`, then `environment`. Returns the settings and the warnings
    /// that the caller should log.
    ///
    /// # Errors
    /// The file is unreadable, or the settings are invalid.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<(Config, Vec<String>), ConfigError> {
        let mut config = Config::default();
        if let Some(path) = file {
            let name = path.display().to_string();
            let text = std::fs::read_to_string(path).map_err(|error| ConfigError::Unreadable {
                path: name.clone(),
                reason: error.to_string(),
            })?;
            config.read_file(&name, &text)?;
            if !config.node.addr.is_empty() {
                config.resolve_paths(path.parent().unwrap_or(path));
            }
        }
        let own = config.security.cert_path.clone();
        let mut warnings = config.read_environment(environment)?;
        // The other commands read the same variable, so it may name a user's certificate.
        if !own.is_empty() && own != config.security.cert_path {
            warnings.push(format!("the certificate {:?} from STRATA_SECURITY_CERT_PATH or --cert-path overrides {own:?} in the file; if it is a user's, unset the STRATA_SECURITY_ variables", config.security.cert_path));
        }
        config.check()?;
        Ok((config, warnings))
    }

    /// Lets relative paths start at `dir`, so that a directory of `strata init` works wherever it is
    /// copied.
    fn resolve_paths(&mut self, dir: &Path) {
        let paths = [
            &mut self.node.data_dir,
            &mut self.security.ca_path,
            &mut self.security.cert_path,
            &mut self.security.key_path,
            &mut self.security.public_cert_path,
            &mut self.security.public_key_path,
        ];
        for path in paths.into_iter().filter(|path| !path.is_empty()) {
            *path = dir.join(&path).display().to_string();
        }
    }

    /// Derives the settings that depend on this machine's memory and CPUs, as a starting node does.
    pub fn fit_to_machine(&mut self) {
        sizing::fit(self, sizing::Machine::detect(), false);
    }

    /// Applies the settings in the file contents `text`. `path` is used only in error messages.
    ///
    /// # Errors
    /// A [`ConfigError`] with the line number.
    pub fn read_file(&mut self, path: &str, text: &str) -> Result<(), ConfigError> {
        let document = DeTable::parse(text).map_err(|error| ConfigError::Malformed {
            path: path.to_owned(),
            line: line_at(text, error.span().map_or(0, |span| span.start)),
            reason: error.message().replace('\n', " "),
        })?;
        for (section, value) in document.into_inner() {
            let DeValue::Table(table) = value.get_ref() else {
                return Err(unknown_key(
                    path,
                    text,
                    section.span().start,
                    section.get_ref(),
                ));
            };
            for (key, value) in table {
                let name = format!("{}.{}", section.get_ref(), key.get_ref());
                // This setting no longer exists, but copies of 0.8.0's sample file set it.
                if name == "scheduler.watch-queue-messages" {
                    continue;
                }
                let line = line_at(text, key.span().start);
                let place = format!("{path} line {line}");
                let set = value_text(&name, value.get_ref())
                    .map_err(SetError::BadValue)
                    .and_then(|value| self.set(&name, &value));
                let is_known = KEYS.iter().any(|known| known.name == name);
                match set {
                    Ok(()) => {}
                    Err(SetError::BadValue(reason)) if is_known => {
                        return Err(ConfigError::BadValue {
                            place,
                            key: name,
                            reason,
                        });
                    }
                    // If the key is unknown and its value is also invalid, report the unknown key.
                    Err(_) => return Err(unknown_key(path, text, key.span().start, &name)),
                }
            }
        }
        Ok(())
    }

    /// Applies the settings in the environment, and returns warnings about unknown variables.
    ///
    /// # Errors
    /// [`ConfigError::BadValue`] naming the variable.
    pub fn read_environment(
        &mut self,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Vec<String>, ConfigError> {
        let mut warnings = Vec::new();
        let mut ours: Vec<_> = environment
            .into_iter()
            .filter(|(name, _)| name.starts_with(ENVIRONMENT_PREFIX))
            .filter(|(name, _)| !OTHER_VARIABLES.contains(&name.as_str()))
            // Treat an empty variable as unset, because Docker Compose expands unset variables to
            // empty strings.
            .filter(|(_, text)| !text.trim().is_empty())
            .collect();
        ours.sort();
        for (variable, text) in ours {
            let Some(key) = KEYS
                .iter()
                .find(|key| environment_variable(key.name) == variable)
            else {
                warnings.push(format!(
                    "ignoring the environment variable {variable}, which matches no setting"
                ));
                continue;
            };
            self.set(key.name, &text).map_err(|error| match error {
                SetError::BadValue(reason) => ConfigError::BadValue {
                    place: variable,
                    key: key.name.to_owned(),
                    reason,
                },
                SetError::UnknownKey => unreachable!("{} is in the table", key.name),
            })?;
        }
        Ok(warnings)
    }

    /// Checks settings that depend on each other.
    ///
    /// # Errors
    /// [`ConfigError::Contradiction`].
    pub fn check(&self) -> Result<(), ConfigError> {
        let refuse = |text: String| Err(ConfigError::Contradiction(text));
        if self.raft.heartbeat_ticks * 3 > self.raft.election_ticks {
            return refuse(format!(
                "raft.heartbeat-ticks ({}) must be at most a third of raft.election-ticks ({})",
                self.raft.heartbeat_ticks, self.raft.election_ticks
            ));
        }
        let is_invalid = |c: char| !c.is_ascii_alphanumeric() && !"-._".contains(c);
        if let Some(host) = self.http_hosts().find(|host| host.contains(is_invalid)) {
            return refuse(format!(
                "server.http-hosts has {host:?}: list host names without schemes, ports or wildcards"
            ));
        }
        if (1..sizing::MEMORY_MIN).contains(&self.server.memory_limit.0) {
            return refuse(format!(
                "server.memory-limit ({}) must be 0B or at least {}",
                self.server.memory_limit.render(),
                Size(sizing::MEMORY_MIN).render()
            ));
        }
        if (1..REGION_SPLIT_MIN).contains(&self.store.region_split_size.0) {
            return refuse(format!(
                "store.region-split-size ({}) must be 0B or at least {}",
                self.store.region_split_size.render(),
                Size(REGION_SPLIT_MIN).render()
            ));
        }
        // Messages between stores must fit the receiver's limit. The receiver closes the stream on
        // an oversized frame, and the sender would retry it forever.
        for (name, size) in [
            ("raft.max-entry-size", self.raft.max_entry_size),
            ("raft.max-message-size", self.raft.max_message_size),
            ("raft.shared-entry-size", self.raft.shared_entry_size),
            ("transport.frame-size", self.transport.frame_size),
        ] {
            if self.server.max_message_size.0 < size.0.saturating_mul(2) {
                return refuse(format!(
                    "server.max-message-size ({}) must be at least twice {name} ({})",
                    self.server.max_message_size.render(),
                    size.render()
                ));
            }
        }
        // Bound the memory needed to apply one entry. Each append or compare-and-swap in the entry
        // may write and return an entire value, and the whole entry is applied in a single batch.
        let rewrites = self.raft.shared_entry_rewrites;
        if self.raft.max_entry_size.0.saturating_mul(rewrites) > REWRITES_MAX_BYTES {
            return refuse(format!(
                "raft.shared-entry-rewrites ({rewrites}) times raft.max-entry-size ({}) must not \
                 exceed {}",
                self.raft.max_entry_size.render(),
                Size(REWRITES_MAX_BYTES).render()
            ));
        }
        if let Some(text) = self.check_security() {
            return refuse(text);
        }
        if self.transport.reconnect_max < self.transport.reconnect_min {
            return refuse(
                "transport.reconnect-max must not be below transport.reconnect-min".to_owned(),
            );
        }
        if self.scheduler.store_down_time < self.scheduler.report_interval * 2 {
            return refuse(
                "scheduler.store-down-time must be at least twice scheduler.report-interval"
                    .to_owned(),
            );
        }
        let longest_election = self.raft.election_timeout() * 2;
        if self.raft.peer_stale_time < longest_election {
            return refuse(format!(
                "raft.peer-stale-time ({}) must be at least the longest election timeout ({}), \
                 twice raft.election-ticks ticks",
                self.raft.peer_stale_time.render(),
                longest_election.render()
            ));
        }
        self.check_snapshots().map_or(Ok(()), refuse)
    }

    /// Returns a contradiction in the TLS settings, if any.
    fn check_security(&self) -> Option<String> {
        let security = &self.security;
        let files = [&security.ca_path, &security.cert_path, &security.key_path];
        let named = files.iter().filter(|path| !path.is_empty()).count();
        if named % files.len() != 0 {
            return Some(
                "security.ca-path, security.cert-path and security.key-path must be set together: \
                 set all three for TLS, or none"
                    .to_owned(),
            );
        }
        let public = [&security.public_cert_path, &security.public_key_path];
        if public.iter().any(|path| !path.is_empty())
            && (named == 0 || public.iter().any(|path| path.is_empty()))
        {
            return Some(
                "security.public-cert-path and security.public-key-path need each other, and the \
                 node's own certificate in security.cert-path"
                    .to_owned(),
            );
        }
        (named == 0 && security.transition == Switch::On).then(|| {
            "security.transition is on without certificates: set security.ca-path, \
             security.cert-path and security.key-path"
                .to_owned()
        })
    }

    /// Returns a contradiction in the snapshot settings, if any.
    fn check_snapshots(&self) -> Option<String> {
        let snapshot = &self.snapshot;
        if snapshot.keep_time < snapshot.give_up_time {
            return Some(format!(
                "snapshot.keep-time ({}) must be at least snapshot.give-up-time ({})",
                snapshot.keep_time.render(),
                snapshot.give_up_time.render()
            ));
        }
        // All transfers share the rate limit, so a chunk may have to wait until every other
        // transfer has sent one chunk. If that wait exceeds `stall-time`, the receiver closes the
        // stream, and no transfer ever makes progress.
        let round_bytes = u128::from(snapshot.chunk_size.0) * u128::from(snapshot.max_concurrent);
        let bytes_per_stall_time =
            u128::from(snapshot.rate_limit.0) * snapshot.stall_time.as_millis() / 1000;
        if snapshot.rate_limit.0 > 0 && bytes_per_stall_time < 2 * round_bytes {
            return Some(format!(
                "snapshot.rate-limit ({}) must allow two chunks for each of \
                 snapshot.max-concurrent ({}) snapshots within snapshot.stall-time ({}); raise \
                 it, or use smaller chunks or fewer concurrent snapshots",
                snapshot.rate_limit.render(),
                snapshot.max_concurrent,
                snapshot.stall_time.render()
            ));
        }
        None
    }
}

/// Returns the environment variable for a key, such as `STRATA_RAFT_TICK_INTERVAL` for
/// `raft.tick-interval`.
pub fn environment_variable(key: &str) -> String {
    let name = key.to_ascii_uppercase().replace(['.', '-'], "_");
    format!("{ENVIRONMENT_PREFIX}{name}")
}

/// Converts a TOML value to the text form that settings are parsed from.
fn value_text(name: &str, value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(number) => Ok(number.as_str().replace('_', "")),
        DeValue::Float(number) => Ok(number.as_str().replace('_', "")),
        DeValue::Boolean(truth) => Ok(truth.to_string()),
        DeValue::Array(hosts) if name == "server.http-hosts" => {
            let hosts = hosts.iter().map(|host| host.get_ref().as_str());
            let hosts = hosts.collect::<Option<Vec<_>>>();
            Ok(hosts.ok_or("expected host names in quotes")?.join(","))
        }
        _ => Err("expected a single value".to_owned()),
    }
}

fn unknown_key(path: &str, text: &str, offset: usize, key: &str) -> ConfigError {
    ConfigError::UnknownKey {
        path: path.to_owned(),
        line: line_at(text, offset),
        key: key.to_owned(),
        nearest: nearest_key(key),
    }
}

/// Returns the 1-based number of the line that contains the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    let before = text.as_bytes().get(..offset).unwrap_or(text.as_bytes());
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

/// Returns the known key with the smallest edit distance to `key`. If several keys are equally
/// close, returns the first.
fn nearest_key(key: &str) -> &'static str {
    KEYS.iter()
        .min_by_key(|known| strsim::levenshtein(known.name, key))
        .map_or("", |known| known.name)
}

#[cfg(test)]
mod tests;
