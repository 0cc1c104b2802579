//! `strata up`: runs a local cluster of real processes in the foreground.
//!
//! ```text
//! read cluster.json -> check ports -> create directory -> spawn nodes -> wait until ready
//! on Ctrl-C or SIGTERM: send SIGTERM to the nodes, then SIGKILL after 8 s
//! ```
//! A node that dies is reported, and stays down so that users can watch the others take over. At a
//! terminal, Enter restarts it. When no node is left, `up` exits with an error.

mod certificates;
mod children;
mod data_dir;
mod keyboard;
mod ready;

use crate::args::{Global, UpArgs};
use crate::exit::{Failure, Outcome};
use crate::signals::{Hangup, Stop};
use certificates::Certificates;
use children::{Children, Settings};
use data_dir::ClusterDir;
use std::io::Write;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strata_client::{Options, RawClient, Security};
use strata_server::config::Config;
use tokio::signal::unix::{SignalKind, signal};

/// How long children may take to stop before they are killed.
const STOP_GRACE: Duration = Duration::from_secs(8);
/// Maximum number of requests to enable the HTTP API, while a node does not confirm it.
const ENABLE_ATTEMPTS_MAX: usize = 5;
const RESTART_PROMPT: &str = "press Enter to restart each node that has exited";

/// Starts the cluster and runs until it is stopped.
pub fn run(global: &Global, args: UpArgs) -> Outcome {
    let started = Instant::now();
    let config = match &args.config {
        Some(file) => crate::commands::config::load(global, Some(file))?.0,
        None => Config::default(),
    };
    let dir = ClusterDir::open(&args)?;
    let addresses = addresses(args.port, dir.cluster.nodes + dir.cluster.joined)?;
    for address in &addresses {
        check_port(address)?;
    }
    dir.save()?;
    for id in &dir.emptied {
        crate::output::note(&format!(
            "node {id} has no data, and joins as a new store: remove its former store with \
             `strata store drain ID`"
        ));
    }
    let secured = if args.tls {
        certificates::in_dir(&args.data_dir)?
    } else {
        crate::connect::certificates(global)?
            .or(super::config::certificate_files(&config))
            .map(Certificates::shared)
    };
    let settings = Settings {
        file: args.config.as_deref(),
        has_memory_limit: config.server.memory_limit.0 > 0,
        certificates: secured.as_ref().map(|with| &with.nodes),
    };
    // Spawn from the main thread, which exits last: a child is killed when the thread that spawned
    // it exits.
    let children = Children::start(&dir, &addresses, &settings)?;
    for child in children.all() {
        print_line(&format!(
            "node {} {} pid {}",
            child.id,
            child.address,
            child.pid()
        ));
    }
    super::block_on(watch(global, dir, children, addresses, secured, started))
}

/// Runs until a signal stops the cluster. Prints a line when the cluster becomes ready, and when a
/// node exits.
async fn watch(
    global: &Global,
    mut dir: ClusterDir,
    mut children: Children,
    addresses: Vec<String>,
    secured: Option<Certificates>,
    started: Instant,
) -> Outcome {
    let (mut stop, mut ended) = (Stop::new(Hangup::Stops)?, signal(SignalKind::child())?);
    let options = crate::connect::options(global);
    let clients = secured.map(|with| with.clients);
    let security = clients.clone().map(Security::read).transpose();
    let security = security.map_err(Failure::error)?;
    if let Some(defect) = security
        .as_ref()
        .and_then(crate::connect::certificate_defect)
    {
        crate::output::note(&format!("warning: {defect}"));
    }
    let scheme = if clients.is_some() { "https" } else { "http" };
    // This goes to stderr, because scripts parse stdout.
    crate::output::note(&format!("status page: {scheme}://{}/", addresses[0]));
    let security = security.map(Arc::new);
    let ready = async {
        ready::wait(addresses.clone(), options.clone(), security.clone()).await;
        if !dir.cluster.enable_http_api {
            return Ok(());
        }
        if let Err(error) = enable_http_api(&addresses, options, security).await {
            crate::output::note(&format!(
                "warning: cannot enable the HTTP API ({error}): run `strata cluster set http-api on`"
            ));
        }
        dir.record_http_api()
    };
    tokio::pin!(ready);
    let mut is_ready = false;
    children.report_ended();
    loop {
        if children.running() == 0 {
            return Err(Failure::error(
                "all nodes have exited: see the lines above and the logs next to their data directories",
            ));
        }
        let offers_restart =
            children.running() < children.all().len() && crate::confirm::is_interactive();
        tokio::select! {
            recorded = &mut ready, if !is_ready => {
                recorded?;
                is_ready = true;
                if let Some(files) = &clients {
                    print_line(&certificates::for_clients(files));
                }
                print_line(&format!("cluster ready in {} ms", started.elapsed().as_millis()));
            }
            () = stop.wait() => break,
            // One SIGCHLD may cover several children, so check all of them.
            _ = ended.recv() => children.report_ended(),
            () = keyboard::wait_for_enter(RESTART_PROMPT), if offers_restart => children.restart_ended(),
        }
    }
    children.stop(STOP_GRACE).await?;
    print_line("cluster stopped");
    Ok(())
}

async fn enable_http_api(
    addresses: &[String],
    options: Options,
    security: Option<Arc<Security>>,
) -> Result<(), strata_client::Error> {
    let admin = RawClient::connect_with(addresses, options, security)
        .await?
        .admin();
    for _ in 0..ENABLE_ATTEMPTS_MAX {
        if admin.set_http_api(true).await?.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Returns `127.0.0.1:(port+i-1)` for each node i.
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

/// Prints a line on stdout. A closed pipe is ignored.
fn print_line(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_reported_clearly() {
        // Reserve a port. While this socket is bound, the kernel does not assign the port to
        // another process, but the test can still listen on it.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = reserved.local_addr().unwrap().to_string();
        let listener = TcpListener::bind(&address).unwrap();
        let Err(Failure::Error(line)) = check_port(&address) else {
            panic!("the port in use was not detected");
        };
        assert!(
            line.contains(&address) && line.contains("in use by another process"),
            "{line}"
        );
        drop(listener);
        check_port(&address).unwrap();
    }

    #[test]
    fn port_above_65535_is_rejected() {
        assert_eq!(addresses(65_534, 2).unwrap().len(), 2);
        assert!(matches!(addresses(65_534, 3), Err(Failure::CommandLine(_))));
    }
}
