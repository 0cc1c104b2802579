//! Export and import round-trip the data byte for byte.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use bytes::Bytes;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_client::{RawClient, Scan};
use strata_tests::steps::backup::{Reached, abandon, ok};
use strata_tests::{Cluster, ClusterOptions, eventually_sync, strata, strata_binary};

const TTL_SECONDS: u64 = 3600;

/// Writes more keys than fit in one page of an export. The keys cover every byte value and every
/// region.
async fn fill(client: &RawClient) -> Vec<(Bytes, Bytes)> {
    let mut pairs: Vec<(Bytes, Bytes)> = (0..=255u8)
        .map(|byte| {
            (
                Bytes::from(vec![byte, byte]),
                Bytes::from(vec![b'v', byte, b'\\']),
            )
        })
        .collect();
    for number in 0..1500 {
        let (key, value) = (format!("row-{number:04}"), format!("value\t{number}\n"));
        pairs.push((key.into(), value.into()));
    }
    client.batch_put(pairs.clone(), 0).await.unwrap();
    let expiring = (Bytes::from_static(b"row-ttl"), Bytes::from_static(b"short"));
    let (key, value) = expiring.clone();
    client.put_with_ttl(&key, value, TTL_SECONDS).await.unwrap();
    pairs.push(expiring);
    pairs.sort();
    pairs
}

#[tokio::test(flavor = "multi_thread")]
async fn export_and_import_round_trip_in_every_format() {
    let cluster = Cluster::start_stable().await;
    let endpoints = cluster.endpoints_flag();
    let client = cluster.client().await;
    let pairs = fill(&client).await;
    let dir = tempfile::tempdir().unwrap();
    let kv = |args: &[&str], input: &[u8]| {
        let args = [&["--endpoints", &endpoints, "kv"], args].concat();
        strata(&args, input).expect(0)
    };
    for (name, more) in [
        ("rows.tsv", &[][..]),
        ("rows.json", &[]),
        ("hex.tsv", &["--hex"]),
        ("rows", &["--rows", "tsv"]),
        ("rows.csv", &["--hex"]),
    ] {
        let path = dir.path().join(name);
        let file = path.to_str().unwrap();
        kv(&[&["export", file], more].concat(), b"");
        let lines = std::fs::read_to_string(&path).unwrap().lines().count();
        let header = usize::from(name.ends_with("csv"));
        assert_eq!(lines, header + pairs.len(), "{name}");
        client.delete_range(b"", b"").await.unwrap();
        assert_eq!(client.checksum(b"", b"").await.unwrap().pairs, 0);
        kv(&[&["import", file], more].concat(), b"");
        assert_eq!(client.scan(Scan::default()).await.unwrap(), pairs, "{name}");
        let ttl = client.ttl(b"row-ttl").await.unwrap().unwrap();
        assert!((1..=TTL_SECONDS).contains(&ttl), "{name}: {ttl} s are left");
        assert_eq!(client.ttl(b"row-0001").await.unwrap(), Some(0), "{name}");
    }
    // CSV cannot hold the binary keys without `--hex`, so no file appears.
    let binary = dir.path().join("binary.csv");
    let export = [
        "--endpoints",
        &endpoints,
        "kv",
        "export",
        binary.to_str().unwrap(),
    ];
    let refused = strata(&export, b"").expect(3);
    assert!(
        refused.stderr.contains("--hex") && !binary.exists(),
        "{refused:?}"
    );
    // Export a range to stdout, and import it again from stdin.
    let part = kv(&["export", "--start", "row-", "--end", "row-0010"], b"").stdout;
    assert_eq!(part.lines().count(), 10, "{part}");
    client.delete_range(b"row-", b"row-0010").await.unwrap();
    kv(&["import", "-"], part.as_bytes());
    assert_eq!(client.scan(Scan::default()).await.unwrap(), pairs);
    // If two rows have the same key, the later row wins.
    let twice: String = (0..200)
        .map(|number| format!("twice\t{number}\n"))
        .collect();
    kv(&["import", "-"], twice.as_bytes());
    assert_eq!(
        client.get(b"twice").await.unwrap().as_deref(),
        Some(&b"199"[..])
    );
    cluster.assert_replicas_equal().await;
}

/// Covers two cases in which an import cannot save its progress. In the first, the input is a named
/// pipe, such as a shell creates for `<(zcat rows.gz)`. In the second, the progress file cannot be
/// written.
#[tokio::test(flavor = "multi_thread")]
async fn import_succeeds_when_progress_cannot_be_saved() {
    let cluster = Cluster::start_stable().await;
    let endpoints = cluster.endpoints_flag();
    let client = cluster.client().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rows.tsv");
    let file = path.to_str().unwrap();
    let args = ["--endpoints", &endpoints, "kv", "import", file];

    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let writer = {
        let path = path.clone();
        std::thread::spawn(move || std::fs::write(path, "a\t1\n").unwrap())
    };
    let finished = strata(&args, b"").expect(0);
    assert_eq!(finished.stderr, "");
    writer.join().unwrap();
    let resumed = strata(&[&args[..], &["--resume"]].concat(), b"").expect(2);
    assert!(resumed.stderr.contains("pipe"), "{resumed:?}");

    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "b\t2\n").unwrap();
    std::fs::create_dir(format!("{file}.strata-import.tmp")).unwrap();
    let finished = strata(&args, b"").expect(0);
    assert!(
        finished.stderr.contains("cannot save the import progress"),
        "{finished:?}"
    );
    let found = client.scan(Scan::default()).await.unwrap();
    let found: Vec<_> = found
        .iter()
        .map(|(key, value)| (&key[..], &value[..]))
        .collect();
    assert_eq!(found, [(&b"a"[..], &b"1"[..]), (b"b", b"2")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_import_and_export_handle_formulas_blank_rows_and_gzip() {
    let cluster = Cluster::start_stable().await;
    let endpoints = cluster.endpoints_flag();
    let kv = |args: &[&str], input: &[u8]| {
        strata(
            &[&["--endpoints", &endpoints, "--timeout", "60", "kv"], args].concat(),
            input,
        )
    };
    kv(&["import", "-"], b"key,value\n  \na,=1+2\n,  \n@b,-5\n").expect(0);
    kv(&["import", "-"], b"\t\t\nc\t-1+2\n\t\n").expect(0);
    let plain = kv(&["export", "--rows", "csv"], b"").expect(0);
    assert_eq!(plain.stdout, "key,value,ttl\n@b,-5,\na,=1+2,\nc,-1+2,\n");
    assert!(
        plain.stderr.contains("run 3 cells as formulas"),
        "{plain:?}"
    );
    let escaped = kv(&["export", "--rows", "csv", "--escape-formulas"], b"").expect(0);
    assert_eq!(
        escaped.stdout,
        "key,value,ttl\n'@b,-5,\na,'=1+2,\nc,'-1+2,\n"
    );
    assert_eq!(escaped.stderr, "3 rows exported\n");
    kv(&["export", "--escape-formulas"], b"").expect(2);
    let refused = kv(&["import", "-", "--rows", "tsv"], b"\x1f\x8b\x08\0\0\0\0\0").expect(3);
    assert!(
        refused.stderr.contains("compressed with gzip"),
        "{refused:?}"
    );
}

async fn one_node() -> Cluster {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    Cluster::start_with(options.stable()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_import_names_the_flag_that_resumes_it() {
    let (cluster, dir) = (one_node().await, tempfile::tempdir().unwrap());
    let path = dir.path().join("rows.tsv");
    // The repeated key begins a second batch, which waits for a lock.
    std::fs::write(&path, "a\t1\na\t2\nheld0\t3\n").unwrap();
    let holder = abandon(&cluster, "held", 1, Reached::Prewrite).await;
    let import = format!("txn import {}", path.display());
    let running = Command::new(strata_binary())
        .args(["--endpoints", &cluster.endpoints_flag(), "--timeout", "20m"])
        .args(import.split(' '))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let checkpoint = path.with_extension("tsv.strata-import");
    eventually_sync("the first batch", || checkpoint.metadata()).await;
    kill(Pid::from_raw(running.id() as i32), Signal::SIGINT).unwrap();
    let ended = running.wait_with_output().unwrap();
    // A shell stops its script only if the command has died of the signal.
    assert_eq!(ended.status.signal(), Some(Signal::SIGINT as i32));
    assert!(
        String::from_utf8_lossy(&ended.stderr).contains("--resume"),
        "{ended:?}"
    );
    ok(&cluster, &format!("txn abort {holder}"));
    let resumed = ok(&cluster, &format!("{import} --resume"));
    assert_eq!(resumed, "2 rows imported after line 1");
}

/// Imports `input` into an empty cluster. Returns the warnings, and an export of the result.
fn import(cluster: &Cluster, flags: &str, input: &str) -> (String, String) {
    let kv = |words: &str, input: &str| {
        let endpoints = cluster.endpoints_flag();
        let line = format!("--endpoints {endpoints} --timeout 60 kv {words}");
        strata(&Vec::from_iter(line.split_whitespace()), input.as_bytes()).expect(0)
    };
    kv("delete --prefix a --yes", "");
    let warnings = kv(&format!("import - {flags}"), input).stderr;
    (warnings, kv("export --rows tsv", "").stdout)
}

#[tokio::test(flavor = "multi_thread")]
async fn import_from_postgres_stops_at_the_end_of_the_data() {
    let cluster = one_node().await;
    let dump = "a1\t1\n\\.\n\nCOPY other FROM stdin;\na2\t2\n\\.\n";
    for dump in [dump.replace("COPY other FROM stdin;", "a3\t3"), dump.into()] {
        let (warnings, rows) = import(&cluster, "--dialect postgres", &dump);
        assert_eq!(rows, "a1\t1\n");
        assert!(warnings.contains("2 lines after line 2"), "{warnings}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_tsv_is_imported_unchanged_and_without_a_warning() {
    let cluster = one_node().await;
    for (flags, input, expected) in [
        ("", "a/1\t\na/2\tv\n", None),
        ("", "a1\tv\na2\t\n", None),
        // Sequences such as `\N` have a special meaning only with `--dialect`, and only with a
        // single backslash. These values must therefore be imported as they are.
        ("", "a1\t\\\\N\na2\t\\\\.\n", None),
        ("--dialect mysql", "a1\t\\\\0\na2\tNULL\n", None),
        ("--dialect postgres", "a1\t\\\\.\na2\t\\\\b\n", None),
        ("--dialect postgres", "a1\tv\n\\.\n\n", Some("a1\tv\n")),
        // A row that looks like a header causes a warning only if it is the first line.
        ("", "a1\tv\na_key\tvalue\n", None),
        (
            "--rows tsv --columns 2,1",
            "\"x\"\ta1\n",
            Some("a1\t\"x\"\n"),
        ),
        ("--columns key,value", "key,value\na1,v\n", Some("a1\tv\n")),
    ] {
        let found = import(&cluster, flags, input);
        assert_eq!(
            found,
            (String::new(), expected.unwrap_or(input).to_owned()),
            "{input:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_with_different_ttls_share_a_request() {
    const ROWS: u64 = 500;
    let cluster = one_node().await;
    let client = cluster.client().await;
    let row = |number| format!("a{number:03}\tv\t{}\n", number * TTL_SECONDS);
    import(
        &cluster,
        "--rows tsv",
        &String::from_iter((0..ROWS).map(row)),
    );
    let calls = "strata_request_duration_seconds_count{call=\"raw_batch_put\",outcome=\"served\"}";
    let requests = cluster.metric(1, calls);
    assert!((1.0..10.0).contains(&requests), "{requests} requests");
    for number in [0, 1, ROWS - 1] {
        let ttl = client
            .ttl(format!("a{number:03}").as_bytes())
            .await
            .unwrap();
        assert_eq!(ttl.map(|ttl| ttl.div_ceil(TTL_SECONDS)), Some(number));
    }
}
