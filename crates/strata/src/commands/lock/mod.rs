//! `strata lock`: runs a command while holding a lock.

pub mod group;
mod renewal;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use strata_client::TxnClient;
use strata_client::txn::LockError;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

use super::kv::space::Space;
use crate::args::{Api, Global, LockArgs};
use crate::exit::{Failure, Outcome};
use crate::signals::{Hangup, Stop};
use crate::{output, text};
use group::Group;
use renewal::{RETRY_PAUSE, is_transient, renew_until_lost};

pub async fn run(global: &Global, args: &LockArgs) -> Outcome {
    let key = text::key(global, &args.name, false)?;
    if key.is_empty() {
        return Err(Failure::CommandLine("the lock's name is empty".into()));
    }
    let space = Space {
        is_txn: true,
        api: Api::V1,
        keyspace: args.keyspace.as_deref(),
        hex: false,
        at: None,
    };
    let connection = space.connect(global).await?;
    let mut lease = Lease::acquire(connection.txn(), &key, args).await?;
    let status = supervise(&mut lease, &args.command).await;
    let release = lease.client.release_lock(&key, lease.token);
    // After the TTL, nobody waits for the release.
    let released = timeout_at(lease.sent + lease.ttl, release).await;
    let status = status?;
    match released {
        Ok(Ok(())) => {}
        Ok(Err(LockError::Txn(_))) | Err(_) => {
            output::note("warning: cannot release the lock, which will expire instead")
        }
        Ok(Err(error)) => {
            return Err(Failure::error(format!(
                "lost the lock while the command ran: {error}"
            )));
        }
    }
    // Shells report a signal in the same way.
    match status.code().unwrap_or(128 + status.signal().unwrap_or(0)) {
        0 => Ok(()),
        code => Err(Failure::Silent(code as u8)),
    }
}

/// Runs the command until it ends or the lock is lost, and then kills what is left of it.
async fn supervise(lease: &mut Lease<'_>, words: &[OsString]) -> Result<ExitStatus, Failure> {
    let mut stop = Stop::new(Hangup::Stops)?;
    // Ctrl-Z would suspend the renewals, but not the command.
    let _suspend = signal(SignalKind::from_raw(Signal::SIGTSTP as i32))?;
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command.env("STRATA_LOCK_TOKEN", lease.token.to_string());
    if std::io::stdin().is_terminal() {
        // A background group that reads the terminal is stopped, and would hold the lock forever.
        command.stdin(Stdio::null());
    }
    let group = Group::new()?;
    let mut child = group.spawn(command).map_err(|error| {
        Failure::error(format!(
            "cannot run {}: {error}",
            words[0].to_string_lossy()
        ))
    })?;
    let ended = async {
        loop {
            tokio::select! {
                status = child.wait() => break status,
                () = stop.wait() => {
                    group.signal(Signal::SIGTERM);
                    group.signal(Signal::SIGCONT);
                }
            }
        }
    };
    let renew = || lease.client.renew_lock(lease.key, lease.token, lease.ttl);
    let reason = tokio::select! {
        // If both are ready, the command may have run without the lock.
        biased;
        reason = renew_until_lost(&mut lease.sent, lease.ttl, renew) => reason,
        status = ended => return Ok(status?),
    };
    group.signal(Signal::SIGTERM);
    let _ = timeout_at(lease.sent + lease.ttl, child.wait()).await;
    Err(Failure::error(format!(
        "lost the lock, and stopped the command: {reason}"
    )))
}

/// An acquired lock.
struct Lease<'a> {
    client: &'a TxnClient,
    key: &'a [u8],
    token: u64,
    ttl: Duration,
    /// When the last successful request was sent. The cluster counts the TTL from a later time.
    sent: Instant,
}

impl<'a> Lease<'a> {
    async fn acquire(
        client: &'a TxnClient,
        key: &'a [u8],
        args: &LockArgs,
    ) -> Result<Self, Failure> {
        let ttl = Duration::from_secs(args.ttl);
        let wait = args.wait.map_or(Duration::MAX, Duration::from_secs);
        let began = Instant::now();
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        // Containers can share a host name and a process ID, but never a timestamp.
        let unique = client.timestamp().await?.version();
        let owner = format!("{}/{}/{unique}", host.trim(), std::process::id());
        let mut has_noted = false;
        loop {
            let sent = Instant::now();
            let (is_held, reason) = match client.acquire_lock(key, &owner, ttl).await {
                Ok(token) if sent.elapsed() < ttl / 3 => {
                    return Ok(Lease {
                        client,
                        key,
                        token,
                        ttl,
                        sent,
                    });
                }
                // The next attempt extends the lock.
                Ok(_) => (
                    false,
                    "acquiring the lock took over a third of --ttl".to_owned(),
                ),
                Err(LockError::Held { owner }) => (true, format!("the lock is held by {owner:?}")),
                Err(error) if is_transient(&error) => (false, error.to_string()),
                Err(error) => return Err(Failure::error(error.to_string())),
            };
            if began.elapsed() >= wait {
                return Err(if is_held {
                    Failure::No(reason)
                } else {
                    Failure::Error(reason)
                });
            }
            if !std::mem::replace(&mut has_noted, true) {
                output::note(&format!("waiting: {reason}"));
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
