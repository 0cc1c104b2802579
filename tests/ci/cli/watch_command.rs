//! How the command of `strata txn watch -- COMMAND` starts and ends.

use std::io::{BufRead, BufReader, Lines};
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdout, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::{Cluster, has_tools, strata, strata_binary};

use super::lock_command::{DAEMON, await_state, one_node, session_at_terminal, state};

/// A watch of the key `config`, and the output of its command.
struct Watch {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watch {
    /// Starts the watch through `env`, whose flag `signals` sets which signals are ignored.
    fn start(cluster: &Cluster, signals: &str, command: &[&str]) -> Self {
        let mut process = Command::new("env")
            .arg(signals)
            .arg(strata_binary())
            .args(["txn", "watch", "config", "--timeout", "2m", "--"])
            .args(command)
            .env("STRATA_ENDPOINTS", cluster.endpoints_flag())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Watch { process, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().expect("a line").unwrap()
    }

    fn printed_process(&mut self) -> Pid {
        Pid::from_raw(self.line().parse().unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id() as i32), signal).unwrap();
    }

    fn end_by(mut self, signal: Signal) {
        self.signal(signal);
        assert_eq!(self.process.wait().unwrap().signal(), Some(signal as i32));
    }
}

fn change(cluster: &Cluster) {
    let endpoints = cluster.endpoints_flag();
    let flags = ["--timeout", "2m", "--endpoints", &endpoints];
    strata(
        &[&flags[..], &["txn", "put", "config", "new"]].concat(),
        b"",
    )
    .expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn run_and_its_descendants_end_with_the_watch() {
    let cluster = one_node().await;
    // The script takes a moment to end, so a watch that does not wait for it would exit first.
    let script =
        format!("trap 'sleep 0.2; exit' TERM; echo $$; {DAEMON}; sleep 600 & echo $!; wait");
    for signal in [
        Signal::SIGTERM,
        Signal::SIGINT,
        Signal::SIGHUP,
        Signal::SIGKILL,
    ] {
        let mut watch = Watch::start(&cluster, "--default-signal", &["sh", "-c", &script]);
        let processes = [(); 3].map(|()| watch.printed_process());
        watch.end_by(signal);
        for process in processes {
            if signal == Signal::SIGKILL {
                await_state(process, None).await;
            }
            assert_eq!(state(process), None, "after {signal}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_spares_what_finished_runs_leave_and_keeps_ignoring_signals() {
    let cluster = one_node().await;
    let script = format!("[ -n \"$(cat)\" ] && exec echo changed; {DAEMON}; sleep 600 & echo $!");
    // `nohup` ignores SIGHUP, and a script's background job ignores SIGINT.
    let mut watch = Watch::start(&cluster, "--ignore-signal=HUP,INT", &["sh", "-c", &script]);
    let left = [(); 2].map(|()| watch.printed_process());
    watch.signal(Signal::SIGHUP);
    watch.signal(Signal::SIGINT);
    change(&cluster);
    assert_eq!(watch.line(), "changed");
    // A later run may stop such a process, and wait until it is gone. The watch must therefore not
    // adopt it, because it would then remain as a zombie.
    let children = format!("/proc/{0}/task/{0}/children", watch.process.id());
    let children = std::fs::read_to_string(children).unwrap();
    watch.end_by(Signal::SIGTERM);
    for process in left {
        assert!(!children.split(' ').any(|id| id == process.to_string()));
        await_state(process, Some('S')).await;
        kill(process, Signal::SIGKILL).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_if_its_command_is_missing_after_the_first_run() {
    let cluster = one_node().await;
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("sh");
    symlink("/bin/sh", &program).unwrap();
    let command = [program.to_str().unwrap(), "-c", "echo ran"];
    let mut watch = Watch::start(&cluster, "--default-signal", &command);
    assert_eq!(watch.line(), "ran");
    std::fs::remove_file(&program).unwrap();
    change(&cluster);
    let mut notes = BufReader::new(watch.process.stderr.take().unwrap()).lines();
    let note = notes.find(|note| note.as_ref().unwrap().contains("cannot run"));
    let note = note.unwrap().unwrap();
    assert!(note.contains("trying again"), "{note}");
    symlink("/bin/sh", &program).unwrap();
    assert_eq!(watch.line(), "ran");
    watch.end_by(Signal::SIGTERM);
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_ends_the_watch_whether_or_not_its_command_has_the_terminal() {
    if !has_tools("the terminal of `strata txn watch`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    let session = r#"trap : INT; "$BINARY" txn watch config --timeout 2m -- sh -c "$JOB"
        echo "code $?"; read c; echo "then $c""#;
    let waits = "echo interrupt me; while :; do sleep 0.1; done";
    for (job, typed) in [
        (waits.to_owned(), ""),
        (format!("read a </dev/tty; {waits}"), "1\n"),
        (
            format!("timeout 1h sh -c 'read a </dev/tty; {waits}'"),
            "1\n",
        ),
    ] {
        let screen = session_at_terminal(&cluster, session, &job, typed);
        assert!(screen.contains("code 130\r\n"), "{job}: {screen}");
        assert!(screen.contains("then 3"), "{job}: {screen}");
    }
}
