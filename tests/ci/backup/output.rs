//! Tests commands that write data to a path. A command's summary message must never end up in the
//! data, and the command must work in a directory that is writable but not readable.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use strata_tests::strata_binary;

use super::*;

/// Different ways to send a command's data to the file `out`. Each pair holds the command's path
/// argument and the shell redirection that follows it.
const REDIRECTIONS: [(&str, &str); 6] = [
    ("/dev/stdout", "| cat > out"),
    ("/dev/stdout", "> out"),
    ("out", "> out"),
    ("/dev/fd/3", "3>&1 | cat > out"),
    ("/dev/stdout", "> out 2>&1"),
    ("/dev/stderr", "2> out"),
];

/// Runs a shell command in which `$0` is the binary, and returns its exit code and stderr.
fn shell(directory: &Path, script: &str) -> (i32, String) {
    let mut bash = Command::new("bash");
    bash.args(["-o", "pipefail", "-c", script])
        .arg(strata_binary());
    let done = bash.current_dir(directory).output().unwrap();
    (
        done.status.code().unwrap(),
        String::from_utf8_lossy(&done.stderr).into_owned(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn command_summary_is_never_written_into_the_data_output() {
    let mut cluster = one_node().await;
    run(&cluster, &["kv", "put", "key", "value"], b"").expect(0);
    let rows = run(&cluster, &["kv", "export", "-"], b"").expect(0).stdout;
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("out");
    let strata_at = format!(
        "\"$0\" --endpoints {} --timeout 20",
        cluster.endpoints_flag()
    );
    let write = |command: &str, (path, redirection): (&str, &str)| {
        let script = format!("{strata_at} {command} {path} {redirection}");
        let (code, stderr) = shell(directory.path(), &script);
        assert_eq!(code, 0, "{script}: {stderr}");
        let needs_summary = command.starts_with("backup") && !redirection.contains("2>");
        assert!(!needs_summary || stderr.contains("archive"), "{script}");
        String::from_utf8_lossy(&fs::read(&out).unwrap()).into_owned()
    };
    let verify = || strata(&["backup", "verify", text(&out)], b"").expect(0);
    for to in REDIRECTIONS
        .into_iter()
        .chain([("-", "> out"), ("-", "> out 2>&1")])
    {
        write("backup create", to);
        verify();
        assert_eq!(write("kv export", to), rows, "{to:?}");
        assert_eq!(write("kv get key --file", to), "value", "{to:?}");
    }
    write("check --clients 1 --seconds 1 --history", REDIRECTIONS[0]);
    strata(&["check", "--verify", text(&out)], b"").expect(0);

    cluster.kill(1);
    let data = format!(
        "backup salvage --data-dir {} --scratch-dir .",
        text(&cluster.spec(1).dir)
    );
    for to in &REDIRECTIONS[..2] {
        write(&data, *to);
        verify();
    }
    // The salvage command refuses to run if its data output and its stderr are the same file,
    // because the warnings would be lost.
    assert_eq!(
        shell(directory.path(), &format!("\"$0\" {data} - > out 2>&1")).0,
        2
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_to_an_unreadable_directory_succeeds_with_a_warning() {
    let cluster = one_node().await;
    let directory = tempfile::tempdir().unwrap();
    let set_mode =
        |mode| fs::set_permissions(&directory, fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o333);
    // Run the command in a user namespace, so that the directory's permissions are enforced even if
    // the test runs as root.
    let script = format!(
        "unshare --user \"$0\" --endpoints {} --timeout 20 backup create out",
        cluster.endpoints_flag()
    );
    let (code, stderr) = shell(directory.path(), &script);
    set_mode(0o700);
    assert!(
        code == 0 && stderr.contains("warning: cannot sync the directory"),
        "{stderr}"
    );
    strata(
        &["backup", "verify", text(&directory.path().join("out"))],
        b"",
    )
    .expect(0);
}
