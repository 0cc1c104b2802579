//! Commands as the first process of a container, for which the kernel drops signals without a handler.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::{eventually_sync, skip, strata_binary};

use super::lock_command::one_node;

fn in_container() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--pid", "--mount-proc", "--kill-child"]);
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_ends_the_first_process_of_a_container_after_its_clean_up() {
    if !(in_container().arg("true").status()).is_ok_and(|status| status.success()) {
        return skip("a PID namespace needs `unshare`, and root or user namespaces");
    }
    let cluster = one_node().await;
    let job = "trap 'exit 7' TERM; echo started; while :; do sleep 0.1; done";
    // The first command has no handler of its own. The second has one, which must still run.
    for (words, code) in [
        (&["txn", "watch", "config", "--snapshot"][..], 128 + 15),
        (&["lock", "job", "--ttl", "1h", "--", "sh", "-c", job], 7),
    ] {
        let mut container = in_container()
            .arg(strata_binary())
            .args(["--timeout", "2m", "--endpoints", &cluster.endpoints_flag()])
            .args(words)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(container.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        let children = format!("/proc/{0}/task/{0}/children", container.id());
        let first = std::fs::read_to_string(children).unwrap();
        let first = Pid::from_raw(first.trim().parse().unwrap());
        kill(first, Signal::SIGTERM).unwrap();
        let status = eventually_sync("the command's end", || {
            container.try_wait().unwrap().ok_or(words)
        });
        assert_eq!(status.await.code(), Some(code), "{words:?}");
    }
}
