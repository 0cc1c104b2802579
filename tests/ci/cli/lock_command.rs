//! `strata lock`.

use std::io::{BufRead, BufReader};
use std::process::{ChildStdin, ChildStdout};
use std::time::Duration;

use strata_tests::{Cluster, ClusterOptions, DEADLINE, Running, eventually};

/// Prints the token from a grandchild, which then runs until it is killed or the test ends.
const HOLD: &str = "(echo $STRATA_LOCK_TOKEN; exec cat); exit 9";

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
    _input: ChildStdin,
}

impl Script {
    fn started(holder: &mut Running) -> Self {
        let mut output = BufReader::new(holder.take_stdout());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        Script {
            token: line.trim().parse().expect("a token"),
            output,
            _input: holder.take_stdin(),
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

    // Each commit must take less than a third of the TTL. Unit tests cover short TTLs with a paused clock.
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
