//! `strata lock`.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, Running, eventually, has_tools, strata_binary,
};

/// Prints the token from a descendant in another session, which then runs until it is killed or the
/// test ends.
const HOLD: &str = "setsid sh -c 'echo $STRATA_LOCK_TOKEN; exec cat'; exit 9";

async fn one_node() -> Cluster {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    Cluster::start_with(options.stable()).await
}

fn start(cluster: &Cluster, line: &str, more: &[&str]) -> Running {
    let endpoints = cluster.endpoints_flag();
    let line = format!(
        "--endpoints {endpoints} --timeout {} {line}",
        DEADLINE.as_secs()
    );
    Running::start(&Vec::from_iter(line.split(' ').chain(more.iter().copied())))
}

fn lock(cluster: &Cluster, flags: &str, script: &str) -> Running {
    start(cluster, &format!("lock {flags} -- sh -c"), &[script])
}

/// The pipes of a script that holds a lock.
struct Script {
    token: u64,
    output: BufReader<ChildStdout>,
    input: ChildStdin,
}

impl Script {
    fn started(holder: &mut Running) -> Self {
        let mut output = BufReader::new(holder.take_stdout());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        Script {
            token: line.trim().parse().expect("a token"),
            output,
            input: holder.take_stdin(),
        }
    }

    /// Waits until no process has the output open.
    async fn ended(self) {
        let output = self.output;
        let rest = tokio::task::spawn_blocking(|| std::io::read_to_string(output));
        let rest = tokio::time::timeout(DEADLINE, rest).await;
        assert_eq!(rest.expect("the script ends").unwrap().unwrap(), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_admits_one_command_at_a_time_and_returns_its_exit_code() {
    let cluster = one_node().await;
    let mut holder = lock(&cluster, "job --ttl 1h", HOLD);
    let first = Script::started(&mut holder);
    let waiter = lock(&cluster, "job --ttl 1h", "echo $STRATA_LOCK_TOKEN; exit 7");
    let refused = lock(&cluster, "job --wait 0", "echo ran").wait().expect(1);
    assert!(
        refused.stdout.is_empty() && refused.stderr.contains("held by"),
        "{refused:?}"
    );
    eventually("`why` to name the holder", async || {
        let why = start(&cluster, "why job", &[]).wait();
        why.stdout
            .find(&format!("with token {}, and has 3", first.token))
            .ok_or(why)
    })
    .await;
    assert_eq!(holder.interrupt().await.code, 128 + 15);
    let second = waiter.wait();
    assert_eq!(second.code, 7, "{second:?}");
    assert!(second.stdout.trim().parse::<u64>().unwrap() > first.token);
    first.ended().await;

    start(&cluster, "lock job --ttl 1h -- /absent", &[])
        .wait()
        .expect(3);
    lock(&cluster, "job --ttl 1h --wait 0", "true")
        .wait()
        .expect(0);
    start(&cluster, "txn put job data", &[]).wait().expect(0);
    lock(&cluster, "job", "true").wait().expect(3);
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_renewed_and_its_command_ends_with_the_holder_or_the_cluster() {
    let mut cluster = one_node().await;
    let mut holder = lock(&cluster, "killed --ttl 1h", HOLD);
    let script = Script::started(&mut holder);
    holder.kill();
    script.ended().await;

    // Each commit must take less than half of the TTL. Unit tests cover short TTLs with a paused clock.
    let ignores_sigterm = format!("trap '' TERM; {HOLD}");
    let mut holder = lock(&cluster, "renewed --ttl 30", &ignores_sigterm);
    let script = Script::started(&mut holder);
    let read = || start(&cluster, "txn get renewed", &[]).wait().expect(0);
    let first = read().stdout;
    eventually("a renewal", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        (read().stdout != first).then_some(()).ok_or(&first)
    })
    .await;
    cluster.kill_all();
    script.ended().await;
    let lost = holder.wait();
    assert!(
        lost.code == 3 && lost.stderr.contains("lost the lock"),
        "{lost:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn descendants_end_although_the_holder_is_stopped_or_its_guard_is_killed() {
    let cluster = one_node().await;
    let mut holder = lock(
        &cluster,
        "stopped --ttl 9",
        "timeout 600 sh -c 'echo $$; exec cat'; exit 9",
    );
    let script = Script::started(&mut holder);
    holder.signal(Signal::SIGSTOP);
    // The stopped holder keeps the output open, so this script prints its process ID instead.
    let process = format!("/proc/{}", script.token);
    eventually("the script's end", async || {
        std::fs::metadata(&process).err().ok_or(&process)
    })
    .await;
    holder.signal(Signal::SIGCONT);
    assert!(
        holder
            .wait()
            .expect(3)
            .stderr
            .contains("stopped the command")
    );

    let kills_guard = "setsid sh -c \"echo 1; kill -KILL $PPID; exec cat\"; exit 9";
    let mut holder = lock(&cluster, "guard --ttl 1h", kills_guard);
    Script::started(&mut holder).ended().await;
    assert!(
        holder
            .wait()
            .expect(3)
            .stderr
            .contains("guard process failed")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn descendants_finish_under_the_lock_within_a_limit() {
    let cluster = one_node().await;
    let server = "(trap 'echo stopping; read line; echo flushed; exit' TERM; echo 1; while :; do sleep 1; done); exit 9";
    let mut holder = lock(&cluster, "job --ttl 1h --grace 1h", server);
    let mut script = Script::started(&mut holder);
    holder.signal(Signal::SIGTERM);
    let mut lines = (&mut script.output).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "stopping");
    lock(&cluster, "job --wait 0", "true").wait().expect(1);
    writeln!(script.input).unwrap();
    assert_eq!(lines.next().unwrap(), "flushed");
    assert_eq!(holder.wait().code, 128 + 15);

    let mut holder = lock(
        &cluster,
        "job --ttl 1h --grace 1",
        &format!("trap '' TERM; {HOLD}"),
    );
    let script = Script::started(&mut holder);
    assert_eq!(holder.interrupt().await.code, 128 + 9);
    script.ended().await;

    let daemon = "trap '' TERM; setsid sleep 600 & echo 1";
    let mut holder = lock(&cluster, "job --ttl 1h --wait 0 --grace 1", daemon);
    Script::started(&mut holder).ended().await;
    holder.wait().expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_borrows_the_terminal_and_returns_it() {
    if !has_tools("the terminal of `strata lock`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    let session = r#""$BINARY" lock job --ttl 1h --timeout 2m -- sh -c 'read a </dev/tty; read b; echo "got $a $b"'; read c; echo "then $c""#;
    let mut terminal = Command::new("timeout")
        .args([
            &DEADLINE.as_secs().to_string(),
            "script",
            "-qc",
            session,
            "/dev/null",
        ])
        .env("SHELL", "/bin/sh")
        .env("BINARY", strata_binary())
        .env("STRATA_ENDPOINTS", cluster.endpoints_flag())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(b"1\n2\n3\n").unwrap();
    let screen = String::from_utf8(terminal.wait_with_output().unwrap().stdout).unwrap();
    assert!(screen.contains("got 1 2\r\nthen 3"), "{screen}");
}
