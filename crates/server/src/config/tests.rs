//! Tests for loading settings from files and environment variables, and for rejecting invalid ones.

use super::*;
use std::time::Duration;

impl Config {
    /// Returns the sample file, which lists every key with its description and default.
    pub(crate) fn documented() -> String {
        let mut text = String::from(
            "# StrataKV node settings and their defaults. Write durations as 200ms, 1s or 5m, and\n\
             # sizes as 100B, 512KiB or 8MiB. Environment variables override this file: for example,\n\
             # STRATA_RAFT_TICK_INTERVAL sets raft.tick-interval. Uncomment only what you change, so\n\
             # that the other settings follow the defaults of later versions.\n",
        );
        for (section, doc) in SECTIONS {
            text.push_str("\n#");
            text.push_str(&doc.join("\n#"));
            text.push_str(&format!("\n[{section}]\n"));
            for key in KEYS {
                let Some(name) = key
                    .name
                    .strip_prefix(section)
                    .and_then(|rest| rest.strip_prefix('.'))
                else {
                    continue;
                };
                let quote = if key.bare { "" } else { "\"" };
                text.push('#');
                text.push_str(&key.doc.join("\n#"));
                let is_derived = sizing::DERIVED_KEYS.contains(&key.name);
                if is_derived {
                    text.push_str("\n# Derived from the memory limit and the CPUs unless it is set, for example:");
                }
                let default = key.default;
                text.push_str(&format!("\n# {name} = {quote}{default}{quote}\n"));
            }
        }
        text
    }
}

fn read(text: &str) -> Result<Config, ConfigError> {
    let mut config = Config::default();
    config.read_file("strata.toml", text)?;
    Ok(config)
}

#[test]
fn defaults_are_consistent_and_inside_their_bounds() {
    let mut config = Config::default();
    config.check().unwrap();
    for key in KEYS {
        config.set(key.name, key.default).unwrap();
    }
    config.explicit.clear();
    assert_eq!(config, Config::default());
    assert_eq!(config.server.park_time, Duration::from_millis(300));
}

#[test]
fn sample_file_lists_every_key_with_its_default() {
    // Read the variable at run time, not at compile time, because several checkouts may share one
    // target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    let path = Path::new(&package).join("../../config/strata.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    assert_eq!(
        text,
        Config::documented(),
        "config/strata.toml differs from the table of keys"
    );
    assert_eq!(read(&text).unwrap(), Config::default());
    let settings = text.lines().map(|line| match line.split_once(" = ") {
        Some((name, _)) if name.matches(' ').count() == 1 => &line[2..],
        _ => line,
    });
    let mut config = read(&Vec::from_iter(settings).join("\n")).unwrap();
    assert_eq!(std::mem::take(&mut config.explicit).len(), KEYS.len());
    assert_eq!(config, Config::default());
    for key in sizing::DERIVED_KEYS {
        assert!(KEYS.iter().any(|known| known.name == *key), "{key}");
    }
}

#[test]
fn removed_key_of_an_old_sample_file_is_ignored() {
    let config = read("[scheduler]\nwatch-queue-messages = 1024\n");
    assert_eq!(config, Ok(Config::default()));
}

#[test]
fn environment_overrides_file_and_file_overrides_defaults() {
    let mut config = read("[raft]\ntick-interval = \"20ms\"\nelection-ticks = 9\n").unwrap();
    let environment = [
        ("STRATA_RAFT_ELECTION_TICKS", "10"),
        ("STRATA_ENDPOINTS", "a:1"),
        ("STRATA_LOG_LEVEL", " "),
        ("STRATA_NO_SUCH_KEY", "x"),
        ("HOME", "/"),
    ];
    let warnings = config
        .read_environment(environment.map(|(k, v)| (k.to_owned(), v.to_owned())))
        .unwrap();
    assert_eq!(config.raft.tick_interval, Duration::from_millis(20));
    assert_eq!(config.raft.election_ticks, 10);
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].contains("STRATA_NO_SUCH_KEY"));
}

#[test]
fn bad_input_unknown_configuration_key() {
    let error = read("[raft]\nelection-ticks = 9\ntick-intervall = \"1s\"\n").unwrap_err();
    assert_eq!(
        error.to_string(),
        "strata.toml line 3: unknown key raft.tick-intervall; \
         did you mean raft.tick-interval?"
    );
    let error = read("tick = 3\n").unwrap_err();
    assert!(matches!(error, ConfigError::UnknownKey { line: 1, .. }));
    let error = read("[rafd]\n\nelection-ticks = 9\n").unwrap_err();
    assert!(error.to_string().contains("line 3"));
    assert!(error.to_string().contains("raft.election-ticks"));
}

#[test]
fn a_bad_value_is_refused_with_its_line() {
    let error = read("[raft]\n\ntick-interval = 50\n").unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("strata.toml line 3: invalid value for raft.tick-interval")
    );
    let error = read("[raft]\nelection-ticks = 1\n").unwrap_err();
    assert!(error.to_string().contains("outside the range 3 to 1000"));
    let error = read("[raft]\nelection-ticks = [1]\n").unwrap_err();
    assert!(error.to_string().contains("a single value"));
    let error = read("[raft\n").unwrap_err();
    assert!(matches!(error, ConfigError::Malformed { line: 1, .. }));
    assert!(!error.to_string().contains('\n'));
    let mut config = Config::default();
    let error = config
        .read_environment([("STRATA_API_V1".to_owned(), "none".to_owned())])
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("STRATA_API_V1: invalid value for api.v1")
    );
}

#[test]
fn tiny_region_split_size_is_refused() {
    let check = |size: &str| {
        let text = format!("[store]\nregion-split-size = \"{size}\"\n");
        read(&text).unwrap().check()
    };
    check("0B").unwrap();
    check("64KiB").unwrap();
    let refused = check("256B").unwrap_err();
    assert!(
        matches!(refused, ConfigError::Contradiction(_)),
        "{refused}"
    );
}

#[test]
fn a_memory_limit_below_the_minimum_is_refused() {
    let check = |size: &str| read(&format!("[server]\nmemory-limit = '{size}'"))?.check();
    check("0B").unwrap();
    check("256MiB").unwrap();
    let refused = check("255MiB").unwrap_err().to_string();
    assert!(refused.contains("at least 256MiB"), "{refused}");
}

#[test]
fn settings_that_contradict_each_other_are_refused() {
    let config = read("[raft]\nheartbeat-ticks = 3\nelection-ticks = 8\n").unwrap();
    assert!(matches!(config.check(), Err(ConfigError::Contradiction(_))));
}

#[test]
fn entry_limits_that_need_too_much_memory_are_refused() {
    let check = |text: &str| {
        let text = format!("[server]\nmax-message-size = \"1GiB\"\n[raft]\n{text}\n");
        read(&text).unwrap().check()
    };
    check("max-entry-size = \"32MiB\"").unwrap();
    let refused = check("max-entry-size = \"64MiB\"").unwrap_err();
    assert!(matches!(refused, ConfigError::Contradiction(_)));
    let named = refused
        .to_string()
        .contains("raft.shared-entry-rewrites (32)");
    assert!(named, "{refused}");
    check("max-entry-size = \"64MiB\"\nshared-entry-rewrites = 16").unwrap();
}

#[test]
fn inconsistent_timeouts_are_refused() {
    for (text, named) in [
        ("[snapshot]\ngive-up-time = \"1h\"\n", "snapshot.keep-time"),
        (
            "[raft]\nelection-ticks = 900\npeer-stale-time = \"1m\"\n",
            "raft.peer-stale-time",
        ),
    ] {
        let refused = read(text).unwrap().check().unwrap_err();
        assert!(matches!(refused, ConfigError::Contradiction(_)));
        assert!(refused.to_string().contains(named), "{refused}");
    }
}

#[test]
fn snapshot_rate_too_low_for_the_stall_time_is_refused() {
    let check = |text: &str| read(&format!("[snapshot]\n{text}\n")).unwrap().check();
    // The rate limit must be high enough for eight snapshots to send two 1 MiB chunks each within
    // ten seconds.
    let refused = check("rate-limit = \"1MiB\"").unwrap_err();
    assert!(matches!(refused, ConfigError::Contradiction(_)));
    assert!(
        refused.to_string().contains("snapshot.rate-limit"),
        "{refused}"
    );
    check("rate-limit = \"2MiB\"").unwrap();
    check("rate-limit = \"1MiB\"\nchunk-size = \"512KiB\"").unwrap();
    check("rate-limit = \"0B\"").unwrap();
}

#[test]
fn incomplete_tls_settings_are_refused() {
    for (text, refused) in [
        ("ca-path = 'a'", true),
        ("ca-path = 'a'\nkey-path = 'b'", true),
        ("transition = 'on'", true),
        ("public-cert-path = 'd'\npublic-key-path = 'e'", true),
        ("ca-path = 'a'\ncert-path = 'b'\nkey-path = 'c'", false),
    ] {
        let config = read(&format!("[security]\n{text}")).unwrap();
        assert_eq!(config.check().is_err(), refused, "{text}");
    }
}

#[test]
fn message_sizes_above_half_the_server_limit_are_refused() {
    for key in [
        "[raft]\nmax-message-size",
        "[raft]\nshared-entry-size",
        "[transport]\nframe-size",
    ] {
        let with = |port| {
            let text = format!("{key} = \"8MiB\"\n[server]\nmax-message-size = {port}\n");
            let text = text.replace("[raft]\n", "[raft]\nmax-entry-size = \"1MiB\"\n");
            read(&text).unwrap().check()
        };
        with("\"17MiB\"").unwrap();
        let refused = with("\"15MiB\"").unwrap_err();
        assert!(
            matches!(refused, ConfigError::Contradiction(_)),
            "{refused}"
        );
    }
}

#[test]
fn enum_values_are_case_insensitive() {
    let level = |word: &str| read(&format!("[log]\nlevel = \"{word}\"\n"));
    assert_eq!(level("INFO").unwrap().log.level, LogLevel::Info);
    assert_eq!(level("Debug").unwrap().log.level, LogLevel::Debug);
    assert!(level("LOUD").unwrap_err().to_string().contains("`LOUD`"));
}

#[test]
fn hosts_may_be_an_array_and_the_log_level_may_be_written_as_logs_print_it() {
    assert_eq!(
        read("[server]\nhttp-hosts = ['a', 'b']\n[log]\nlevel = 'WARN'").unwrap(),
        read("[server]\nhttp-hosts = 'a,b'\n[log]\nlevel = 'warning'").unwrap()
    );
    let error = read("[server]\nhttp-hosts = ['a', 1]").unwrap_err();
    assert!(error.to_string().contains("host names"), "{error}");
}
