//! Runs the examples of `--help` after the quick start. A new example runs unless it is excluded here.

use std::collections::BTreeSet;
use std::process::Command;

use strata_keys::memcomparable::encode;
use strata_tests::{Cluster, Finished, eventually, eventually_sync, strata, strata_binary};

/// The writes of the quick start, and then what the examples assume to exist.
const PREPARATION: &[&str] = &[
    r"printf 'put alice 90\nput bob 110\n' | strata txn",
    "strata keyspace create billing",
    "strata keyspace create shop",
    "strata user add billing",
    "strata user add reports",
    "strata user add shop",
    "strata user add support --role viewer",
    "strata txn put stock 9",
    "strata txn put login/7f3a ann",
    "strata kv put counter 1",
    "strata kv put picture png",
    "strata txn put picture png",
    "strata kv export rows.json",
    "strata kv export rows.tsv",
];

/// An example is excluded if it contains one of these texts.
const EXCLUDED: &[&[&str]] = &[
    // These use no cluster.
    &["strata up", "strata init", "strata node", "strata debug"],
    &["strata cert", "strata config", "backup salvage"],
    &["strata completions", "strata man"],
    // These run for a long time.
    &["strata bench", "strata check", "backup follow"],
    // These need other hosts, programs or files.
    &[
        "--endpoints",
        "://",
        "gpg",
        "zcat",
        "| file",
        ".csv",
        " -- ",
    ],
    // These need an older cluster.
    &["--at ", "--since ", "undo --to "],
    // These need an empty cluster, a fourth node, zones or TLS.
    &["backup restore", "-peer", "store drain", "store forget"],
    &["leader-zone east", "auth enable"],
    // These refer to something that another program has left behind.
    &[
        "txn abort",
        "txn show",
        "undo --commit",
        "token revoke",
        "region merge",
        "backup release",
        "backup abandon",
    ],
];

/// These run last, because they remove what other examples use.
const REMOVALS: &[&str] = &["user remove", "keyspace disable", "keyspace delete"];

fn mentions(line: &str, texts: &[&str]) -> bool {
    texts.iter().any(|text| line.contains(text))
}

/// Returns the first column of a section of the help, without its continuation lines.
pub fn entries<'a>(help: &'a str, title: &str) -> Vec<&'a str> {
    let lines = help.lines().skip_while(|line| *line != title).skip(1);
    lines
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.strip_prefix("  ")?.split("  ").next())
        .filter(|entry| !entry.is_empty())
        .collect()
}

/// Returns the examples of a command and of all its subcommands.
fn examples(path: &[&str]) -> Vec<String> {
    let help = strata(&[path, &["--help"]].concat(), b"").expect(0).stdout;
    let mut found = Vec::from_iter(entries(&help, "Examples:").into_iter().map(str::to_owned));
    for name in entries(&help, "Commands:") {
        if name != "help" {
            found.extend(examples(&[path, &[name]].concat()));
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_succeed_after_the_quick_start() {
    let mut lines = Vec::from_iter(PREPARATION.iter().copied().map(str::to_owned));
    lines.extend(examples(&[]));
    let mut seen = BTreeSet::new();
    lines.retain(|line| line.contains("strata ") && seen.insert(line.clone()));
    lines.retain(|line| !EXCLUDED.iter().any(|texts| mentions(line, texts)));
    lines.sort_by_key(|line| mentions(line, REMOVALS));
    assert!(lines.len() > 100, "{lines:#?}");
    // Without flags, an encoded key stays as it is, and a plain key of API v2 is encoded.
    lines.push("strata region split 2 --hex --key 6f00000000000000f8 --key 70".into());
    lines.push("strata region split 3 --hex --key 720000006d".into());

    let cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let dir = tempfile::tempdir().unwrap();
    let binary = strata_binary().canonicalize().unwrap();
    for mut line in lines {
        if line.starts_with("strata txn watch") {
            // A watch without an end would run until Ctrl-C.
            line.push_str(match line.contains("--snapshot") {
                // A snapshot begins now, so its end must be later.
                true => " --until $(date -u -d '3 seconds' +%FT%TZ)",
                false => " --since -1s --until -1s",
            });
        }
        let script = format!(r#"strata() {{ "$0" "$@"; }}; {line}"#);
        // On a loaded machine, a call can time out.
        eventually_sync(&line, || {
            let output = Command::new("bash")
                .args(["-o", "pipefail", "-c", &script])
                .arg(&binary)
                .env("STRATA_ENDPOINTS", cluster.endpoints_flag())
                .current_dir(dir.path())
                .output();
            let finished = Finished::from(output.unwrap());
            match finished.code {
                0 => Ok(()),
                // A missing key or a slow node is a valid result.
                1 if mentions(&line, &["kv get", "txn get", "strata status", "strata why"]) => {
                    Ok(())
                }
                _ => Err(finished),
            }
        })
        .await;
    }

    let client = cluster.client().await;
    for key in ["m", "n\0", "o", "p", "user3", "r\0\0\0m", "x\0\0\0m"] {
        let boundary = encode(key.as_bytes());
        eventually(&format!("a region that starts at {key:?}"), || async {
            let start = cluster.region_of(&client, &boundary).await.region.start_key;
            (start == boundary).then_some(()).ok_or(start)
        })
        .await;
    }
}
