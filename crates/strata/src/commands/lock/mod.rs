//! `strata lock`: runs a command while holding a lock.

mod renewal;

use std::io::{self, IsTerminal};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::Signal;
use nix::unistd::{getpgrp, tcgetpgrp};
use strata_client::TxnClient;
use strata_client::internal::{LockWaiter, watch_lock};
use strata_client::txn::{LockError, LockOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::kv::space::Space;
use crate::args::{Api, Global, LockArgs, Spared};
use crate::exit::{Failure, Outcome};
use crate::job::guard::{Report, now_ms, warn_of};
use crate::job::{GUARD_TIME, Job};
use crate::signals::{Hangup, Stop, die_of};
use crate::{output, text};
use renewal::{RETRY_PAUSE, is_transient, renew_until_lost};

/// If a signal interrupts `strata lock` while it waits for the lock, it spends at most this long on
/// deleting its place in the lock's queue.
const LEAVE_TIME: Duration = Duration::from_secs(5);
/// It gives up sooner if the cluster does not respond within this time, or a tenth of a longer `--timeout`.
/// A place that stays costs the next waiter no more.
const RESPONSE_TIME: Duration = Duration::from_secs(1);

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
    let response_time = RESPONSE_TIME.max(Duration::from_secs_f64(global.timeout / 10.0));
    let (mut lease, stop) =
        acquire_unless_stopped(connection.txn(), &key, args, response_time).await?;
    let supervised = supervise(&mut lease, stop, args).await;
    let release = lease.client.release_lock(&key, lease.token);
    // Wait for the release only until the TTL has passed, because the lock then expires by itself.
    let released = timeout_at(lease.sent + lease.ttl, release).await;
    let (job, mut report, loss) = supervised?;
    let mut is_lost = loss.is_some();
    match released {
        _ if is_lost || report.error.is_some() => {}
        Ok(Ok(())) => {}
        Ok(Err(LockError::Txn(_))) | Err(_) => {
            output::note("warning: cannot release the lock, which will expire instead")
        }
        Ok(Err(error)) => {
            is_lost = true;
            report.error = Some(format!("lost the lock while the command ran: {error}"));
        }
    }
    // The guard leaves daemons running if the command ends normally. If the lock turns out to have
    // been lost, which the guard did not know, they must be killed after all.
    if is_lost && report.spared.take().is_some() {
        report.survivor = job.kill_all();
    }
    conclude(report, loss)
}

/// Waits for the lock. A waiter has a key in the cluster, which would stay there and delay the next waiter if
/// a signal simply killed the process. So the signal is caught, and takes effect once that key is deleted.
async fn acquire_unless_stopped<'a>(
    client: &'a TxnClient,
    key: &'a [u8],
    args: &LockArgs,
    response_time: Duration,
) -> Result<(Lease<'a>, Stop), Failure> {
    let mut stop = Stop::new(Hangup::Stops)?;
    let ending = tokio::select! {
        lease = Lease::acquire(client, key, args) => match lease {
            Ok(lease) => return Ok((lease, stop)),
            Err(failure) => Err(failure),
        },
        signal = stop.next() => Ok(signal),
    };
    // A signal or an error has ended the wait. The waiter's key in the lock's queue is now deleted
    // in the background, so give that time to finish before exiting.
    let left = timeout(LEAVE_TIME, client.flush());
    tokio::select! {
        biased;
        _ = left => {}
        Err(_) | Ok(Err(_)) = timeout(response_time, client.timestamp()) => {}
        // A second Ctrl-C exits at once, without waiting until the waiter's key is deleted.
        () = stop.wait() => {}
    }
    die_of(ending?)
}

/// Renews the lock until the guard has ended. Also returns the reason if the lock was lost.
async fn supervise(
    lease: &mut Lease<'_>,
    mut stop: Stop,
    args: &LockArgs,
) -> Result<(Job, Report, Option<String>), Failure> {
    // Catch and ignore Ctrl-Z. It would suspend this process, which renews the lock, but not the
    // command, which runs in another process group.
    let _suspend = signal(SignalKind::from_raw(Signal::SIGTSTP as i32))?;
    let ttl_ms = lease.ttl.as_millis() as u64;
    set_child_subreaper(true).map_err(Failure::error)?;
    let spared = match args.kill_detached {
        true => Spared::Nothing,
        false => Spared::Daemons,
    };
    let configure = |command: &mut Command| {
        command.env("STRATA_LOCK_TOKEN", lease.token.to_string());
        if io::stdin().is_terminal() && tcgetpgrp(io::stdin()) != Ok(getpgrp()) {
            // `strata lock` runs in the background of a terminal. If the command read from that
            // terminal, the kernel would stop it while it holds the lock, so it gets an empty input
            // instead.
            command.stdin(Stdio::null());
        }
    };
    let deadline_ms = Some(lease.acquired_ms + ttl_ms);
    let mut job = Job::start(&args.command, spared, args.grace, deadline_ms, configure).await?;
    let ended = async {
        loop {
            tokio::select! {
                () = job.wait() => break,
                () = stop.wait() => job.stop(),
            }
        }
    };
    let (client, key, token, ttl) = (lease.client, lease.key, lease.token, lease.ttl);
    let renew = || async {
        let deadline_ms = now_ms() + ttl_ms;
        client.renew_lock(key, token, ttl).await?;
        job.extend(deadline_ms);
        Ok(())
    };
    let doubts = Notify::new();
    let loss = tokio::select! {
        // If the lock is lost and the command ends at the same moment, report the loss, because the
        // command may have run without the lock.
        biased;
        reason = renew_until_lost(&mut lease.sent, ttl, &doubts, renew) => Some(reason),
        () = ended => None,
        never = watch_lock(client, key, token, || doubts.notify_one()) => match never {},
    };
    job.stop();
    let report = job.finish(lease.sent + ttl + GUARD_TIME).await;
    let loss = loss.or(report.has_expired.then(|| "its TTL has passed".to_owned()));
    Ok((job, report, loss))
}

/// Names the processes that still run, and returns the command's outcome.
fn conclude(report: Report, loss: Option<String>) -> Outcome {
    if let Some(spared) = &report.spared {
        output::note(&format!(
            "left running without the lock: {spared}; --kill-detached ends such processes"
        ));
    }
    if let Some(survivor) = &report.survivor {
        warn_of(survivor);
    }
    let error = match (loss, report.survivor) {
        (Some(reason), None) => Some(format!("lost the lock, and stopped the command: {reason}")),
        (Some(reason), Some(_)) => Some(format!(
            "lost the lock, but the command still runs: {reason}"
        )),
        (None, _) => report.error,
    };
    let code = report
        .code
        .ok_or_else(|| "the command still runs".to_owned());
    match error.map_or(code, Err).map_err(Failure::error)? {
        0 => Ok(()),
        code => Err(Failure::Silent(code)),
    }
}

/// An acquired lock.
struct Lease<'a> {
    client: &'a TxnClient,
    key: &'a [u8],
    token: u64,
    ttl: Duration,
    /// When the last successful request to acquire or renew the lock was sent. The cluster counts
    /// the TTL from a later moment, so the lock lasts at least until `sent + ttl`.
    sent: Instant,
    /// When the request that acquired the lock was sent, on the clock of the guard's timer.
    acquired_ms: u64,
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
        // The owner's name must be unique to this process. Two containers can have the same host
        // name and process ID, so it also includes a timestamp from the cluster.
        let unique = client.timestamp().await?.version();
        let owner = format!("{}/{}/{unique}", host.trim(), std::process::id());
        let options = LockOptions::waiting(wait).with_value(args.value.clone());
        let mut waiter = LockWaiter::new(client, key, &owner, ttl, &options)
            .map_err(|error| Failure::error(error.to_string()))?;
        let mut has_noted = false;
        loop {
            let (sent, acquired_ms) = (Instant::now(), now_ms());
            let (is_held, reason) = match waiter.attempt().await {
                Ok(token) if sent.elapsed() < ttl / 3 => {
                    return Ok(Lease {
                        client,
                        key,
                        token,
                        ttl,
                        sent,
                        acquired_ms,
                    });
                }
                // The lock was acquired, but so slowly that too little of its TTL may be left. Try
                // again: an attempt by the current owner renews the lock.
                Ok(_) => (
                    false,
                    "acquiring the lock took over a third of --ttl".to_owned(),
                ),
                Err(LockError::Held { owner }) if waiter.has_yielded() => {
                    (true, format!("it is the turn of {owner:?}"))
                }
                Err(LockError::Held { owner }) => (true, format!("the lock is held by {owner:?}")),
                Err(error) if is_transient(&error) => (false, error.to_string()),
                Err(error) => return Err(Failure::error(error.to_string())),
            };
            if waiter.is_over() || (!is_held && began.elapsed() >= wait) {
                return Err(if is_held {
                    Failure::No(reason)
                } else {
                    Failure::Error(reason)
                });
            }
            if !std::mem::replace(&mut has_noted, true) {
                output::note(&format!("waiting: {reason}"));
            }
            match is_held {
                true => waiter.pause(|key, since| waiter.watch(key, since)).await,
                false => sleep(RETRY_PAUSE).await,
            }
        }
    }
}
