//! `strata lock`.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use strata_client::TxnClient;
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, Running, eventually, has_tools, strata_binary,
};

/// Prints the token from a descendant in another session, which then runs until it is killed or the
/// test ends.
const HOLD: &str = "setsid sh -c 'echo $STRATA_LOCK_TOKEN; exec cat'; exit 9";

/// Starts a process in another session, and prints its ID once it is there.
pub const DAEMON: &str = "echo $(setsid -f sh -c 'echo $$; exec sleep 600 <&- >&- 2>&-')";

pub async fn one_node() -> Cluster {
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

    /// Some test scripts print a process ID where others print the lock's token. Returns that
    /// process.
    fn process(&self) -> Pid {
        Pid::from_raw(self.token as i32)
    }

    /// Waits until no process has the output open.
    async fn ended(self) {
        let output = self.output;
        let rest = tokio::task::spawn_blocking(|| std::io::read_to_string(output));
        let rest = tokio::time::timeout(DEADLINE, rest).await;
        assert_eq!(rest.expect("the script ends").unwrap().unwrap(), "");
    }
}

/// Returns the state of a process, such as `T` if it is stopped, or `None` if it has ended.
pub fn state(process: Pid) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let state = stat.rsplit_once(") ")?.1.chars().next();
    state.filter(|state| !"ZX".contains(*state))
}

pub async fn await_state(process: Pid, expected: Option<char>) {
    eventually("the state of a process", async || {
        let found = state(process);
        (found == expected).then_some(()).ok_or(found)
    })
    .await;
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
async fn waiter_leaves_the_queue_before_a_signal_kills_it() {
    let cluster = one_node().await;
    let mut holder = lock(&cluster, "job --ttl 1h", HOLD);
    let _script = Script::started(&mut holder);
    let waiters = || {
        let keys = start(&cluster, "txn scan --prefix job", &[]).wait();
        assert!(!keys.expect(0).stdout.contains("waiter/"));
        let line = format!("txn scan --hex --prefix {}", hex::encode("job\0waiter/"));
        start(&cluster, &line, &[])
            .wait()
            .expect(0)
            .stdout
            .lines()
            .count()
    };
    for signal in [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT] {
        let mut command = Command::new("env");
        // The test itself may have been started with a signal ignored, which a child would inherit.
        command.arg("--default-signal").arg(strata_binary());
        let waiter = command.args([
            "--endpoints",
            &cluster.endpoints_flag(),
            "--timeout=120",
            "lock",
            "job",
            "--",
            "true",
        ]);
        let mut waiter = waiter.stderr(Stdio::piped()).spawn().unwrap();
        let mut note = String::new();
        BufReader::new(waiter.stderr.as_mut().unwrap())
            .read_line(&mut note)
            .unwrap();
        assert!(note.contains("held by"), "{note}");
        assert_eq!(waiters(), 1);
        kill(Pid::from_raw(waiter.id() as i32), signal).unwrap();
        assert_eq!(waiter.wait().unwrap().signal(), Some(signal as i32));
        assert_eq!(waiters(), 0, "after {signal}");
    }
    holder.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn command_ends_when_its_lock_is_deleted_long_before_a_renewal() {
    let cluster = one_node().await;
    // The first renewal is due after ten minutes.
    let mut holder = lock(&cluster, "job --ttl 1h", HOLD);
    let script = Script::started(&mut holder);
    start(&cluster, "txn delete job", &[]).wait().expect(0);
    script.ended().await;
    let stderr = holder.wait().expect(3).stderr;
    assert!(stderr.contains("lost the lock, and stopped"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn import_ends_and_revives_no_lock_but_writes_data_of_the_same_form() {
    let (cluster, dir) = (one_node().await, tempfile::tempdir().unwrap());
    let client = TxnClient::new(cluster.client().await.scheduler().clone());
    let run = |line: &str| start(&cluster, line, &[]).wait().expect(0);
    let (file, ttl) = (dir.path().join("rows.json"), Duration::from_secs(900));
    let login = |owner| {
        format!(r#"{{"owner":"{owner}","token":"8817263549102938475","expires_ms":9000000000000}}"#)
    };
    let first = client.acquire_lock(b"job", "first", ttl).await.unwrap();
    let expired = format!(r#"{{"owner":"dead","token":"{first}","expires_ms":1}}"#);
    run(&format!("txn put old {expired}"));
    run(&format!("txn put login {}", login("ann")));
    assert!(!run("txn export -").stdout.contains("job"));
    // Release 0.8.0 exported locks too.
    let record = run("txn get job").stdout;
    run(&format!("txn put job {}", record.trim()));
    run(&format!("txn export {}", file.display()));
    client.release_lock(b"job", first).await.unwrap();
    let second = client.acquire_lock(b"old", "second", ttl).await.unwrap();
    run(&format!("txn put login {}", login("bob")));

    let imported = run(&format!("txn import {}", file.display()));
    assert_eq!(imported.stdout, "1 row imported\n");
    assert!(
        imported.stderr.contains("rows of locks: job, old"),
        "{imported:?}"
    );
    assert_eq!(client.lock_holder(b"job").await, Ok(None));
    client.renew_lock(b"old", second, ttl).await.unwrap();
    assert_eq!(run("txn get login").stdout.trim(), login("ann"));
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
    let flags = "job --ttl 1h --wait 0 --grace 1 --kill-detached";
    let mut holder = lock(&cluster, flags, daemon);
    Script::started(&mut holder).ended().await;
    holder.wait().expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_outlives_a_command_that_ends_by_itself() {
    let cluster = one_node().await;
    // The script leaves a daemon in another session, and a `sleep` in its own. The `sleep` must
    // still be killed. It keeps the script's output open, so the end of that output shows that it
    // was.
    let deploy = format!("timeout 600 sleep 600 & {DAEMON}; exit 7");
    let mut holder = lock(&cluster, "job --ttl 1h --grace 1h", &deploy);
    let script = Script::started(&mut holder);
    let daemon = script.process();
    script.ended().await;
    let finished = holder.wait();
    assert_eq!(finished.code, 7, "{finished:?}");
    let named = format!("left running without the lock: process {daemon} (");
    assert!(finished.stderr.contains(&named), "{finished:?}");
    let next = lock(&cluster, "job --ttl 1h --wait 0", "true").wait();
    assert_eq!(next.expect(0).stderr, "");
    await_state(daemon, Some('S')).await;
    for entry in std::fs::read_dir(format!("/proc/{daemon}/fd")).unwrap() {
        let file = std::fs::read_link(entry.unwrap().path()).unwrap_or_default();
        let file = file.to_string_lossy();
        assert!(
            !file.contains("socket:") && !file.contains("anon_inode:"),
            "{file}"
        );
    }
    kill(daemon, Signal::SIGKILL).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_ends_with_the_flag_or_after_a_signal_or_a_loss() {
    let cluster = one_node().await;
    for (event, code) in [("flag", 0), ("signal", 0), ("crash", 137), ("loss", 3)] {
        let flag = if event == "flag" {
            " --kill-detached"
        } else {
            ""
        };
        let script = format!("trap 'exit 0' TERM; {DAEMON}; read line; eval \"$line\"");
        let mut holder = lock(&cluster, &format!("{event} --ttl 1h{flag}"), &script);
        let mut script = Script::started(&mut holder);
        match event {
            "signal" => holder.signal(Signal::SIGTERM),
            "crash" => writeln!(script.input, "kill -KILL $$").unwrap(),
            _ => {
                // Take the lock away by deleting its key. No renewal is due before the script ends,
                // so the loss is noticed only when the lock is released.
                start(&cluster, "txn delete loss", &[]).wait().expect(0);
                writeln!(script.input).unwrap();
            }
        }
        let finished = holder.wait();
        assert_eq!(finished.code, code, "{event}: {finished:?}");
        assert!(!finished.stderr.contains("left running"), "{finished:?}");
        assert_eq!(state(script.process()), None, "{event}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_receives_many_arguments_unchanged() {
    let cluster = one_node().await;
    let mut words = vec![r#"printf '%s|' $# "$1" "$2" "$3""#, "sh", "", "a b\n", "é"];
    words.resize(100_002, "x");
    let finished = start(&cluster, "lock job --ttl 1h -- sh -c", &words).wait();
    assert_eq!(finished.expect(0).stdout, "100000||a b\n|é|");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_is_stopped_for_longer_than_the_ttl_keeps_its_lock() {
    let cluster = one_node().await;
    let mut holder = lock(&cluster, "job --ttl 12", "echo $$; read line");
    let mut script = Script::started(&mut holder);
    let group = getpgid(Some(script.process())).unwrap();
    killpg(group, Signal::SIGSTOP).unwrap();
    await_state(group, Some('T')).await;
    // The lock is renewed six times per TTL. After eight renewals, it has therefore been held for
    // longer than one TTL while the command was suspended.
    let (mut records, began) = (BTreeSet::new(), Instant::now());
    while records.len() <= 8 {
        assert!(began.elapsed() < DEADLINE, "{records:?}");
        records.insert(start(&cluster, "txn get job", &[]).wait().expect(0).stdout);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    // Resume only the command, and let it end while its guard is still suspended. The guard then
    // finds the command's end and all the renewals at once, and must not report a lost lock.
    writeln!(script.input).unwrap();
    kill(script.process(), Signal::SIGCONT).unwrap();
    await_state(script.process(), None).await;
    killpg(group, Signal::SIGCONT).unwrap();
    assert_eq!(holder.wait().expect(0).stderr, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn signal_ends_a_job_whose_process_group_is_stopped() {
    let cluster = one_node().await;
    let mut holder = lock(&cluster, "job --ttl 1h", "echo $$; read line");
    let script = Script::started(&mut holder);
    let group = getpgid(Some(script.process())).unwrap();
    killpg(group, Signal::SIGSTOP).unwrap();
    await_state(group, Some('T')).await;
    assert_eq!(holder.interrupt().await.code, 128 + 15);
}

/// Runs `job` under a lock at a terminal, where the calling shell then reads a line too. Returns
/// what the terminal shows. If the job prints `interrupt me`, the user presses Ctrl-C, and then types `3`.
fn at_terminal(cluster: &Cluster, job: &str, typed: &str) -> String {
    let session =
        r#""$BINARY" lock job --ttl 1h --timeout 2m -- sh -c "$JOB"; read c; echo "then $c""#;
    session_at_terminal(cluster, session, job, typed)
}

/// Like [`at_terminal`], for any `session` that runs `$JOB` through `$BINARY`.
pub fn session_at_terminal(cluster: &Cluster, session: &str, job: &str, typed: &str) -> String {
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
        .env("JOB", job)
        .env("STRATA_ENDPOINTS", cluster.endpoints_flag())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = terminal.stdin.take().unwrap();
    keyboard.write_all(typed.as_bytes()).unwrap();
    let (mut output, mut screen) = (
        BufReader::new(terminal.stdout.take().unwrap()),
        String::new(),
    );
    while output.read_line(&mut screen).unwrap() > 0 {
        if screen.ends_with("interrupt me\r\n") {
            keyboard.write_all(b"\x033\n").unwrap();
        }
    }
    terminal.wait().unwrap();
    screen
}

#[tokio::test(flavor = "multi_thread")]
async fn command_borrows_the_terminal_and_returns_it() {
    if !has_tools("the terminal of `strata lock`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    let job = r#"read a </dev/tty; read b; echo "got $a $b""#;
    let screen = at_terminal(&cluster, job, "1\n2\n3\n");
    assert!(screen.contains("got 1 2\r\nthen 3"), "{screen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn command_in_another_process_group_borrows_the_terminal_too() {
    if !has_tools("the terminal of `strata lock`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    for job in [
        r#"exec timeout 1h sh -c 'read a; read b; echo "got $a $b"'"#,
        r#"read a; timeout 1h stty sane; read b; echo "got $a $b""#,
        // Ctrl-C reaches a job only if the terminal's foreground process group still exists. Field
        // 8 of `/proc/PID/stat` names that group.
        r#"a=$(timeout 1h head -n 1); b=$(timeout 1h head -n 1)
           until kill -0 -$(cut -d ' ' -f 8 /proc/$$/stat) 2>&-; do sleep 0.1; done
           echo "got $a $b""#,
    ] {
        let screen = at_terminal(&cluster, job, "1\n2\n3\n");
        assert!(screen.contains("got 1 2\r\nthen 3"), "{job}: {screen}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_ends_the_whole_job_whichever_part_has_the_terminal() {
    if !has_tools("the terminal of `strata lock`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    // A command that a shell starts just after Ctrl-C misses the signal, and the shell waits for it. The
    // jobs therefore sleep in short steps.
    for job in [
        r#"timeout 1h sh -c 'read a; echo interrupt me; while :; do sleep 0.1; done'
           while :; do sleep 0.1; done"#,
        r#"trap 'exit 130' INT; read a; setsid sleep 600 &
           until [ $(cut -d ' ' -f 6 /proc/$!/stat) = $! ]; do sleep 0.1; done
           echo interrupt me; while :; do sleep 0.1; done"#,
    ] {
        let screen = at_terminal(&cluster, job, "1\n");
        assert!(screen.contains("then 3"), "{job}: {screen}");
        assert!(!screen.contains("left running"), "{job}: {screen}");
    }
    // A step that sends SIGINT to its own process group is not the user pressing Ctrl-C, so the
    // script must continue.
    let job = r#"timeout 1h sh -c 'read a; kill -INT 0'; sleep 1; echo next step"#;
    let screen = at_terminal(&cluster, job, "1\n3\n");
    assert!(screen.contains("next step\r\nthen 3"), "{screen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn script_begins_no_step_after_ctrl_c_however_late_its_guard_runs() {
    if !has_tools("the terminal of `strata lock`", &["script", "perl"]) {
        return;
    }
    let cluster = one_node().await;
    // The step suspends the guard and any process that the guard has forked, as a busy machine
    // might delay them. It uses `timeout --foreground`, because a plain `timeout` would resume the
    // members of its process group.
    let job = r#"export GUARD=$PPID SCRIPT=$$
        perl -e 'setpgrp; exec @ARGV' timeout --foreground 1h sh -c 'read a
            late="$GUARD $(cat /proc/$GUARD/task/*/children | tr " " "\n" | grep -vx $SCRIPT)"
            kill -STOP $late || exit
            setsid -w sh -c "(sleep 1; kill -CONT $(echo $late)) &"
            echo interrupt me; while :; do sleep 0.1; done'
        echo next step"#;
    let screen = at_terminal(&cluster, job, "1\n");
    assert!(screen.contains("interrupt me"), "{screen}");
    assert!(screen.contains("then 3"), "{screen}");
    assert!(!screen.contains("next step"), "{screen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn step_that_has_the_terminal_gets_its_own_signals() {
    if !has_tools("the terminal of `strata lock`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    // The first step sends SIGALRM, which makes its `timeout` expire. The second suspends itself
    // with SIGSTOP, as Ctrl-Z would.
    let job = r#"timeout 1h sh -c 'read a; kill -ALRM $PPID; exec sleep 600'; expired=$?
        timeout 1h sh -c 'read b; kill -STOP 0; exit 7'; echo "codes $expired $?""#;
    let screen = at_terminal(&cluster, job, "1\n2\n3\n");
    assert!(screen.contains("codes 124 7\r\nthen 3"), "{screen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_does_not_use_the_terminal_is_neither_given_it_nor_resumed() {
    if !has_tools("the terminal of `strata lock`", &["script"]) {
        return;
    }
    let cluster = one_node().await;
    // In `/proc/PID/stat`, field 3 is the state of the process, and field 8 is the foreground
    // process group of its terminal.
    let job = r#"field() { cut -d ' ' -f $1 /proc/$2/stat; }
        before=$(field 8 $$)
        sleep 600 & paused=$!
        kill -STOP $paused
        until [ $(field 3 $paused) = T ]; do sleep 0.1; done
        timeout 1h sleep 2
        [ $(field 8 $$) = $before ] && echo "state $(field 3 $paused)""#;
    let screen = at_terminal(&cluster, job, "3\n");
    assert!(screen.contains("state T\r\nthen 3"), "{screen}");
    // The job's own shell has job control, and pauses a process. Once the shell has noticed that,
    // /proc no longer shows which signal stopped the process. The guard must still leave it paused,
    // and the script waits two seconds to give the guard time to resume it by mistake.
    let job = r#"bash -c 'set -m; sleep 600 & paused=$!; kill -STOP $paused; wait $paused; sleep 2
        echo "state $(cut -d " " -f 3 /proc/$paused/stat)"; kill -KILL $paused'"#;
    let screen = at_terminal(&cluster, job, "3\n");
    assert!(screen.contains("state T\r\n"), "{screen}");
}
