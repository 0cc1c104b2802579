//! `strata up` as a job of an interactive shell.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::{
    ClientProgram, eventually_sync, has_tools, reserve_consecutive, strata, strata_binary,
};

fn signal(pid: &str, signal: Signal) {
    kill(Pid::from_raw(pid.trim().parse().unwrap()), signal).unwrap();
}

async fn wait_until_serving(address: &str) {
    eventually_sync("the restarted node", || {
        let put = strata(&["--endpoints", address, "kv", "put", "k", "v"], b"");
        (put.code == 0).then_some(()).ok_or(put)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn enter_restarts_a_killed_node_and_the_shell_keeps_its_input() {
    if !has_tools("the terminal of `strata up`", &["script"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let ports = reserve_consecutive(3).unwrap();
    let address = ports[2].address();
    let mut shell = Command::new("script");
    shell
        .args(["-qc", "PS1= exec bash --norc --noediting -i", "/dev/null"])
        .current_dir(&dir)
        .env("HOME", dir.path())
        .env("SHELL", "/bin/sh")
        .env("BINARY", strata_binary());
    let mut terminal = ClientProgram::start("up-terminal", shell);
    terminal.write_line(&format!(
        r#"(echo "up $BASHPID"; exec "$BINARY" up --port {}) &"#,
        ports[0].number()
    ));
    let up = terminal.wait_for_line("up ").await;
    let node = format!("node 3 {address} pid ");
    let pid = terminal.wait_for_line(&node).await;
    terminal.wait_for_line("cluster ready").await;

    // A background job must not be stopped for using the terminal.
    signal(&pid, Signal::SIGKILL);
    terminal.wait_for_line("restart it with: ").await;
    terminal.write_line("\necho \"running $(jobs -rp)\"");
    assert_eq!(terminal.wait_for_line("running ").await, up);

    terminal.write_line("fg");
    terminal.wait_for_line("press Enter").await;
    terminal.write_line("");
    let pid = terminal.wait_for_line("node 3 restarted: pid ").await;
    wait_until_serving(&address).await;

    // A line that was typed before the node died must not restart it. The terminal's echo shows
    // that the line has arrived.
    terminal.write_line("echo typed ahead");
    terminal.wait_for_line("echo typed ahead").await;
    signal(&pid, Signal::SIGKILL);
    let command = terminal.wait_for_line("restart it with: ").await;
    terminal.wait_for_line("press Enter").await;
    let mut by_hand = Command::new("bash");
    by_hand.args(["-c", command.trim()]);
    let _node = ClientProgram::start("up-terminal-by-hand", by_hand);
    wait_until_serving(&address).await;
    terminal.write_line("");
    let result = terminal.wait_for_line("node 3 ").await;
    assert!(result.starts_with("was not restarted"), "{result}");
    wait_until_serving(&address).await;

    // The shell still receives the line that was typed ahead.
    signal(&up, Signal::SIGTERM);
    terminal.wait_for_line("cluster stopped").await;
    terminal.wait_for_line("typed ahead").await;
    terminal.write_line("exit");
    terminal.succeeded().await;
}
