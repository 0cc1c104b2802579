//! `strata up`: a local cluster of real processes in the foreground.
//!
//! ```text
//! token, counts -> ports free? -> folder -> one child a node -> ready? -> wait
//!                                                                          |
//!                Ctrl-C, SIGTERM: children get SIGTERM, after 8 s SIGKILL <-
//! ```
//! A child that dies is reported and not restarted, so that users can watch the others take over. When
//! none is left, `up` ends with an error.

mod certificates;
mod children;
mod data_dir;
mod ready;

use crate::args::{Global, UpArgs};
use crate::exit::{Failure, Outcome};
use crate::signals::{Hangup, Stop};
use certificates::Certificates;
use children::Children;
use data_dir::ClusterDir;
use std::io::Write;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strata_client::Security;
use tokio::signal::unix::{SignalKind, signal};

/// How long children may take to stop before they are killed.
const STOP_GRACE: Duration = Duration::from_secs(8);

/// Starts the cluster and stays until it is stopped.
pub fn run(global: &Global, args: UpArgs) -> Outcome {
    let started = Instant::now();
    let dir = ClusterDir::open(&args)?;
    let addresses = addresses(args.port, dir.cluster.nodes + dir.cluster.joined)?;
    for address in &addresses {
        check_port(address)?;
    }
    dir.keep()?;
    let secured = match args.tls {
        true => certificates::in_dir(&args.data_dir)?,
        false => crate::connect::certificates(global)?.map(Certificates::all_alike),
    };
    // On the main thread, which ends last: children are killed when the thread that started them ends.
    let children = Children::start(&dir, &addresses, secured.as_ref().map(|with| &with.nodes))?;
    for child in children.all() {
        print_line(&format!(
            "node {} {} pid {}",
            child.id, child.address, child.pid
        ));
    }
    crate::block_on(watch(global, children, addresses, secured, started))
}

/// Waits for readiness, for children that end, and for the signal to stop.
async fn watch(
    global: &Global,
    mut children: Children,
    addresses: Vec<String>,
    secured: Option<Certificates>,
    started: Instant,
) -> Outcome {
    let (mut stop, mut ended) = (Stop::new(Hangup::Stops)?, signal(SignalKind::child())?);
    let options = crate::connect::options(global);
    let clients = secured.map(|with| with.clients);
    let security = clients.clone().map(Security::read).transpose();
    let security = security.map_err(|error| Failure::error(error.to_string()))?;
    if let Some(defect) = security
        .as_ref()
        .and_then(crate::connect::certificate_defect)
    {
        crate::output::note(&format!("warning: {defect}"));
    }
    let ready = ready::wait(addresses, options, security.map(Arc::new));
    tokio::pin!(ready);
    let mut is_ready = false;
    children.report_ended();
    loop {
        if children.running() == 0 {
            return Err(Failure::error(
                "all nodes have exited: see the lines above and the logs next to their data directories",
            ));
        }
        tokio::select! {
            () = &mut ready, if !is_ready => {
                is_ready = true;
                if let Some(files) = &clients {
                    print_line(&certificates::for_clients(files));
                }
                print_line(&format!("cluster ready in {} ms", started.elapsed().as_millis()));
            }
            () = stop.wait() => break,
            // One signal may stand for several children, so all are checked.
            _ = ended.recv() => children.report_ended(),
        }
    }
    children.stop(STOP_GRACE).await?;
    print_line("cluster stopped");
    Ok(())
}

/// `127.0.0.1:(port+i-1)` for each node i.
fn addresses(port: u16, nodes: u64) -> Result<Vec<String>, Failure> {
    (0..nodes)
        .map(|i| {
            let port = u64::from(port) + i;
            if port > u64::from(u16::MAX) {
                return Err(Failure::CommandLine(format!(
                    "port {port} for node {} is out of range: choose a lower --port",
                    i + 1
                )));
            }
            Ok(format!("127.0.0.1:{port}"))
        })
        .collect()
}

fn check_port(address: &str) -> Outcome {
    TcpListener::bind(address).map(drop).map_err(|error| {
        Failure::error(match error.kind() {
            std::io::ErrorKind::AddrInUse => {
                format!("{address} is in use by another process: stop it or choose another --port")
            }
            _ => format!("{address} cannot be used ({error}): choose another --port"),
        })
    })
}

/// Prints a line on stdout. A closed pipe is no error.
fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_port_is_one_clear_line() {
        // Keeps the kernel from assigning the port to another process, but permits a listener on it.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = reserved.local_addr().unwrap().to_string();
        let listener = TcpListener::bind(&address).unwrap();
        let Err(Failure::Error(line)) = check_port(&address) else {
            panic!("the taken port was not noticed");
        };
        assert!(
            line.contains(&address) && line.contains("in use by another process"),
            "{line}"
        );
        drop(listener);
        check_port(&address).unwrap();
    }

    #[test]
    fn ports_end_at_the_last_one() {
        assert_eq!(addresses(65_534, 2).unwrap().len(), 2);
        assert!(matches!(addresses(65_534, 3), Err(Failure::CommandLine(_))));
    }
}
