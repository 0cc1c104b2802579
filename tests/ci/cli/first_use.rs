//! What a user of `etcdctl` or `redis-cli` tries first.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::FromRawFd;
use std::process::Command;
use std::ptr::{null, null_mut};
use std::time::UNIX_EPOCH;
use strata_client::internal::past::date;
use strata_tests::tls_flags;
use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Finished, ReservedPort, eventually_sync, http_get,
    strata, strata_binary,
};

async fn one_node() -> Cluster {
    Cluster::start_with(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    })
    .await
}

fn run(cluster: &Cluster, args: &str, input: &str) -> Finished {
    // A hint gets only a small part of the timeout.
    let line = format!(
        "--endpoints {} --timeout 20m {args}",
        cluster.endpoints_flag()
    );
    strata(&Vec::from_iter(line.split(' ')), input.as_bytes())
}

/// Runs a command on a terminal on which `typed` was entered, and returns its exit code.
pub(crate) fn on_terminal(cluster: &Cluster, args: &str, typed: &str) -> Option<i32> {
    shown_on_terminal(cluster, args, typed).0
}

/// Like [`on_terminal`], and also returns what the terminal has received.
pub(crate) fn shown_on_terminal(
    cluster: &Cluster,
    args: &str,
    typed: &str,
) -> (Option<i32>, String) {
    let (mut master, mut slave) = (0, 0);
    // SAFETY: the null arguments are optional, and nothing else owns the new descriptors.
    let (mut keyboard, terminal) = unsafe {
        assert_eq!(
            libc::openpty(&mut master, &mut slave, null_mut(), null(), null()),
            0
        );
        (File::from_raw_fd(master), File::from_raw_fd(slave))
    };
    writeln!(keyboard, "{typed}").unwrap();
    // The progress bar of a slow command would otherwise fill the terminal's buffer, and block.
    let screen = std::thread::spawn(move || {
        let mut shown = Vec::new();
        // The read ends with an error when the terminal is closed.
        let _ = keyboard.read_to_end(&mut shown);
        String::from_utf8_lossy(&shown).into_owned()
    });
    let status = Command::new(strata_binary())
        .args(["--endpoints", &cluster.endpoints_flag(), "--timeout", "2m"])
        .args(args.split(' '))
        .stdin(terminal.try_clone().unwrap())
        .stdout(terminal.try_clone().unwrap())
        .stderr(terminal)
        .status();
    (status.unwrap().code(), screen.join().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn json_pages_have_a_string_form_of_each_number_that_jq_would_round() {
    let cluster = one_node().await;
    for (path, pointer) in [
        ("/status", "/cluster_id"),
        ("/pd/api/v1/members", "/header/cluster_id"),
        ("/pd/api/v1/stores", "/stores/0/store/last_heartbeat"),
    ] {
        let (number, page) = eventually_sync(path, || {
            let body = cluster.page(1, path).unwrap().body;
            let page: serde_json::Value = serde_json::from_str(&body).unwrap();
            let number = page.pointer(pointer).and_then(|number| number.as_u64());
            number.map(|number| (number, page)).ok_or(body)
        })
        .await;
        // A random cluster ID is occasionally small enough.
        let expected = (number > 1 << 53).then(|| number.to_string().into());
        assert_eq!(page.pointer(&format!("{pointer}_str")), expected.as_ref());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn terminal_omits_lines_that_scripts_still_get() {
    let cluster = one_node().await;
    let put = |value| run(&cluster, &format!("txn put k {value}"), "").expect(0);
    put("first");
    put("second");
    let history = run(&cluster, "txn history k", "").expect(0).stdout;
    let time = history.split(" --to ").nth(1).unwrap().trim_end();
    let (watch, undo) = (
        format!("txn watch k --since {time} --until -0s"),
        format!("undo --yes --to {time}"),
    );
    // A script that was killed during an undo finds the time with which to resume in these notes.
    let resume = format!("to repeat or resume this undo, use --to {time}");
    let era = time.split_once('-').unwrap().1;
    let before = format!("-{era} reads the transactional keys as they were before");
    let undo_notes = vec![&*resume, &*before];
    for (command, kept, omitted, notes) in [
        (watch, "second", "resolved", vec![]),
        (undo, "take this back", "raw keys", undo_notes),
    ] {
        let (code, shown) = shown_on_terminal(&cluster, &command, "");
        assert!(
            code == Some(0) && shown.contains(kept) && !shown.contains(omitted),
            "{shown}"
        );
        put("second");
        let piped = run(&cluster, &command, "").expect(0);
        assert!(piped.stdout.contains(omitted), "{piped:?}");
        assert_eq!(piped.stderr.lines().count(), notes.len(), "{piped:?}");
        for note in notes {
            assert!(piped.stderr.contains(note), "{piped:?}");
            assert!(!shown.contains(note), "{shown}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prefixes_escapes_and_hints_are_alike_in_kv_and_txn() {
    let cluster = one_node().await;
    for (own, other) in [
        ("kv", "txn"),
        ("txn", "kv"),
        ("kv --keyspace DEFAULT", "txn --api v2"),
    ] {
        let call = |args: &str| run(&cluster, &format!("{own} {args}"), "");
        let ok = |args: &str| call(args).expect(0).stdout;
        let users = "user/1\ta\nuser/\\xfd\tb\n";
        let rows = format!("user\t0\n{users}user0\tc\nzebra\td\n");
        let imported = run(&cluster, &format!("{own} import - --rows tsv"), &rows);
        assert_eq!(imported.expect(0).stderr, "");
        for args in [
            "scan --prefix user/",
            "get user/ --prefix",
            "ls user/",
            "export --prefix user/ --rows tsv",
        ] {
            assert_eq!(ok(args), users, "{own} {args}");
        }
        assert_eq!(ok("ls --count --format json"), "{\"count\":5}\n");

        assert!(
            call(r"get user/\xfd")
                .expect(1)
                .stderr
                .contains("--escaped")
        );
        assert_eq!(ok(r"get user/\xfd --escaped"), "b\n");

        for (args, code, stdout) in [
            ("get zebra", 1, ""),
            ("del zebra", 0, "ok\n"),
            ("scan", 0, ""),
        ] {
            let wrong = run(&cluster, &format!("{other} {args}"), "").expect(code);
            assert_eq!(wrong.stdout, stdout);
            assert!(
                wrong.stderr.contains(&format!("use `strata {own}`")),
                "{wrong:?}"
            );
        }
        let absent = run(&cluster, &format!("{other} get zeb"), "").expect(1);
        assert_eq!(absent.stderr, "key zeb not found\n");

        // An unset shell variable must not select every key.
        call("delete --prefix").expect(2);
        call("delete --prefix=").expect(2);
        call("delete-range --prefix=").expect(2);
        // The two spaces pass an empty START and an empty END.
        let unbounded = call("delete-range  ").expect(2);
        assert!(unbounded.stderr.contains("add --yes"), "{unbounded:?}");
        call("delete-range user --prefix zebra").expect(2);
        ok("delete --prefix user/");
        assert_eq!(ok("scan --keys-only"), "user\nuser0\nzebra\n");

        // A space at the end passes an empty END.
        for (args, typed, code, left) in [
            ("delete --prefix=", "y", 2, "3\n"),
            ("delete-range z ", "", 1, "3\n"),
            ("delete-range z ", "y", 0, "2\n"),
            ("delete-range --yes user0 ", "n", 0, "1\n"),
        ] {
            assert_eq!(
                on_terminal(&cluster, &format!("{own} {args}"), typed),
                Some(code)
            );
            assert_eq!(ok("scan --count"), left);
        }
        assert_eq!(ok("delete-range a "), "ok\n");
        assert_eq!(ok("scan --count"), "0\n");
        for bounds in [" b", "--yes  "] {
            ok("put a 1");
            assert_eq!(ok(&format!("delete-range {bounds}")), "ok\n");
            assert_eq!(ok("scan --count"), "0\n");
        }
    }
    let ok = |args| run(&cluster, args, "").expect(0).stdout;
    run(&cluster, "kv ttl k", "").expect(1);
    ok("kv set k v");
    assert_eq!(ok("kv ttl k"), "no expiry\n");
    ok("kv set k v --ttl 1h30m");
    let ttl: u64 = ok("kv ttl k").trim().parse().unwrap();
    assert!((5000..=5401).contains(&ttl), "{ttl}");
    assert_eq!(ok("cluster get replicas"), "1\n");
    assert!(ok("cluster get").ends_with("http-api     off\napi-v1       transactional\n"));
    assert_eq!(ok("cluster set http-api on"), "the HTTP API is on\n");
    assert_eq!(ok("cluster get http-api"), "on\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn txn_import_resumes_and_warns_about_titles_and_totals() {
    let cluster = one_node().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.tsv");
    let import = |command: &str| {
        run(
            &cluster,
            &format!("{command} import --resume {}", file.display()),
            "",
        )
    };
    // The export needs more than one page.
    let rows = String::from_iter((0..100).map(|number| format!("k{number:02}\tv\n")));
    std::fs::write(&file, format!("{rows}last\n")).unwrap();
    assert!(
        import("txn")
            .expect(3)
            .stderr
            .contains("line 101: 1 column")
    );
    let rows = format!("{rows}last\tv\n");
    std::fs::write(&file, &rows).unwrap();
    for elsewhere in ["kv", "txn --api v2"] {
        assert!(
            import(elsewhere)
                .expect(3)
                .stderr
                .contains("the import began")
        );
    }
    assert_eq!(
        import("txn").expect(0).stdout,
        "1 row imported after line 100\n"
    );
    assert_eq!(
        run(&cluster, "txn export --rows tsv", "").expect(0).stdout,
        rows
    );

    let long_key = format!("a\t1\n{}\t2\n", "k".repeat(20_000));
    for (format, input, code, message) in [
        (
            "tsv",
            "Stock\t\na\t1\n",
            0,
            "1 row with an empty value; is line 1 a title",
        ),
        (
            "csv",
            "key,value\na,1\nTotal:,1\n",
            0,
            "line 3, which looks like a total",
        ),
        (
            "csv",
            "key;ttl\na;1\n",
            3,
            "needs one column named \"value\";",
        ),
        ("tsv", "id\tname\n1\ta\n", 0, "looks like a header"),
        ("csv", "key\tvalue\na\t\\n\n", 0, "keeps backslashes"),
        ("tsv", &long_key, 3, "line 2: "),
    ] {
        let finished = run(&cluster, &format!("txn import - --rows {format}"), input).expect(code);
        assert!(finished.stderr.contains(message), "{finished:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn why_names_a_node_that_was_just_killed() {
    let mut cluster = Cluster::start().await;
    for id in [1, 2] {
        cluster.wait_for_pulses(id).await;
    }
    cluster.kill(3);
    let expected = format!("node 3 at {} is not responding", cluster.address(3));
    // Until the other nodes have noticed too, this is only a warning.
    eventually_sync("a finding", || {
        let why = run(&cluster, "why", "").expect(0);
        let is_finding = why.stdout.contains(&expected);
        assert!(is_finding || why.stderr.contains(&expected), "{why:?}");
        is_finding.then_some(()).ok_or(why)
    })
    .await;
}

#[tokio::test]
async fn configuration_file_is_checked_shown_and_kept_by_the_restart_command() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node's settings.toml");
    let config = |verb, text: &str| {
        std::fs::write(&path, text).unwrap();
        strata(&["config", verb, path.to_str().unwrap()], b"")
    };
    let invalid = config("check", "[server]\nmemory-limit = '1G'").expect(3);
    assert!(invalid.stderr.contains("line 2"), "{invalid:?}");
    let shown = config("show", "[server]\nmemory-limit = '1.5Gi'")
        .expect(0)
        .stdout;
    let has = |start, end| {
        shown
            .lines()
            .any(|line| line.starts_with(start) && line.ends_with(end))
    };
    assert!(has("server.memory-limit", "\"1536MiB\"  # set"), "{shown}");
    assert!(has("storage.block-cache-size", "# derived"), "{shown}");
    let warned = config(
        "check",
        "[security]\nca-path = 'absent.pem'\ncert-path = 'absent.pem'\nkey-path = 'absent.pem'",
    )
    .expect(0);
    assert!(warned.stderr.contains("would not start"), "{warned:?}");
    let line = [
        "config",
        "check",
        path.to_str().unwrap(),
        "--ca-path=c",
        "--cert-path=admin.pem",
        "--key-path=k",
    ];
    assert!(
        strata(&line, b"")
            .expect(0)
            .stderr
            .contains("overrides \"absent.pem\"")
    );
    config("check", &shown).expect(0);

    let port = ReservedPort::any().unwrap();
    let mut command = Command::new(strata_binary());
    command
        .current_dir(&dir)
        .args([
            "up",
            "--nodes",
            "1",
            "--port",
            &port.number().to_string(),
            "--config",
        ])
        .arg(&path);
    let mut up = ClientProgram::start("up-config", command);
    let pid = up
        .wait_for_line(&format!("node 1 {} pid ", port.address()))
        .await;
    up.wait_for_line("cluster ready").await;
    // Any key could be an application's, so the readiness probe only reads.
    let metrics = http_get(&port.address(), "/metrics").unwrap().body;
    let was_served = |call| {
        let name = format!("seconds_count{{call=\"{call}\",outcome=\"served\"}} ");
        let mut counts = metrics.lines().filter_map(|line| line.split_once(&name));
        counts.any(|(_, count)| count != "0")
    };
    assert!(was_served("raw_get") && !was_served("raw_put"), "{metrics}");
    let kv = |args: &[&str]| {
        strata(
            &[
                &["--endpoints", &port.address(), "--timeout", "2m", "kv"],
                args,
            ]
            .concat(),
            b"",
        )
        .expect(0)
    };
    kv(&["put", "k", "v"]);
    eventually_sync("the memory limit in the log", || {
        let log = std::fs::read_to_string(dir.path().join("strata-data/node-1.log")).unwrap();
        let is_sized = log
            .lines()
            .any(|line| line.contains("memory_limit_mib") && line.contains("1536"));
        is_sized.then_some(()).ok_or(log)
    })
    .await;
    let pid = nix::unistd::Pid::from_raw(pid.parse().unwrap());
    nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL).unwrap();
    let mut restart = Command::new("bash");
    restart.args(["-c", &up.wait_for_line("restart it with: ").await]);
    let _node = ClientProgram::start("up-config-restart", restart);
    assert_eq!(kv(&["get", "k"]).stdout, "v\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn txn_delete_refuses_a_prefix_with_too_many_keys() {
    let cluster = one_node().await;
    let rows = String::from_iter((0..=100_000).map(|number| format!("k{number}\tv\n")));
    run(&cluster, "txn import - --rows tsv", &rows).expect(0);
    let refused = run(&cluster, "txn delete --prefix k", "");
    assert!(
        refused.code != 0 && refused.stderr.contains("none was deleted"),
        "{refused:?}"
    );
    assert_eq!(run(&cluster, "txn scan --count", "").stdout, "100001\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn surprising_results_are_explained() {
    let cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        tls: true,
        ..ClusterOptions::default()
    })
    .await;
    for command in ["status", "why", "slow"] {
        let done = strata(&["--endpoints", &cluster.endpoints_flag(), command], b"").expect(3);
        assert!(done.stderr.contains("--cert-path"), "{done:?}");
    }
    let flags = tls_flags(&cluster.certificates()).join(" ");
    for (command, code, text) in [
        ("kv import - --rows tsv", 0, "1 row will expire"),
        (
            "backup create s3://bucket/a",
            3,
            "follow s3://bucket/a --once",
        ),
        ("kv watch x", 2, "strata txn watch"),
    ] {
        let done = run(&cluster, &format!("{command} {flags}"), "1001\tWidget\t5\n").expect(code);
        assert!(done.stderr.contains(text), "{done:?}");
    }
    let created = run(
        &cluster,
        &format!("backup create /dev/null --keyspace DEFAULT {flags}"),
        "",
    )
    .expect(0);
    assert!(!created.stdout.contains("API v1 is"), "{created:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn https_never_means_plaintext() {
    let cluster = one_node().await;
    let url = format!("https://{}", cluster.address(1));
    for command in ["status", "why", "slow"] {
        let refused = strata(&["--endpoints", &url, command], b"").expect(2);
        assert!(refused.stderr.contains("--ca-path"), "{refused:?}");
    }
    let connected = strata_client::RawClient::connect_with(&[url], Default::default(), None).await;
    assert!(matches!(
        connected,
        Err(strata_client::Error::BadEndpoint { .. })
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn why_fails_for_an_unhealthy_cluster_only_if_it_checks() {
    let mut cluster = Cluster::start().await;
    // A busy machine may cause findings, but the check must not end before there is a verdict.
    let first = run(&cluster, "why --check", "");
    assert!(!first.stdout.contains("not known yet"), "{first:?}");
    for (killed, code, words) in [
        (None, 0, ""),
        (Some(3), 1, "node 3"),
        (Some(2), 1, "no majority"),
    ] {
        if let Some(id) = killed {
            cluster.kill(id);
        }
        strata_tests::eventually_sync("the exit codes", || {
            let [plain, check] = ["why", "why --check"].map(|line| run(&cluster, line, ""));
            let is_expected = [plain.code, check.code] == [0, code] && check.stdout.contains(words);
            is_expected.then_some(()).ok_or([plain, check])
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_key_gets_a_hint_from_each_of_the_four_key_spaces() {
    let cluster = one_node().await;
    let spaces = [
        "txn",
        "kv",
        "txn --keyspace DEFAULT",
        "kv --keyspace DEFAULT",
    ];
    for (key, own) in spaces.iter().enumerate() {
        run(&cluster, &format!("{own} put {key} v"), "").expect(0);
        for other in spaces.iter().filter(|other| *other != own) {
            let wrong = run(&cluster, &format!("{other} get {key}"), "").expect(1);
            assert!(
                wrong.stderr.contains(&format!("use `strata {own}`")),
                "{wrong:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_need_history_work_as_the_first_call() {
    // In these commands, `READY` is replaced by a date at which the cluster was ready, but had not
    // served any call.
    let scripts: [&[(&str, i32, &str)]; 5] = [
        &[("txn watch k --since READY --until READY", 0, "resolved")],
        &[("txn get k --at READY", 1, "not found")],
        &[("txn scan --at READY --count", 0, "0")],
        &[
            ("txn put k v", 0, ""),
            ("undo --to READY --yes", 0, ""),
            ("txn get k", 1, "not found"),
        ],
        // An undo to a time before the cluster existed would delete all keys, so it must be
        // refused.
        &[
            ("txn put k v", 0, ""),
            ("undo --to -1h --yes", 3, "the cluster was created"),
        ],
    ];
    for script in scripts {
        let cluster = one_node().await;
        cluster.wait_bootstrapped().await;
        let ready = date(UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 - 1);
        for (args, code, text) in script {
            let done = run(&cluster, &args.replace("READY", &ready), "").expect(*code);
            assert!(
                done.stdout.contains(text) || done.stderr.contains(text),
                "{args}: {done:?}"
            );
        }
    }
}
