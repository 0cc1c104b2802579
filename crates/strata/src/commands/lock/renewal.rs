//! Decides when a held lock is renewed, and when it counts as lost.

use std::time::Duration;

use strata_client::txn::LockError;
use strata_client::{Refusal, TxnError};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

/// The pause between attempts to acquire or renew the lock.
pub const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Calls `renew` after each sixth of `ttl`, and at once if there are `doubts`. Sets `sent` to the start of
/// each successful call. Returns the reason once the lock is lost, or only a third of its TTL is left.
pub async fn renew_until_lost<F: Future<Output = Result<(), LockError>>>(
    sent: &mut Instant,
    ttl: Duration,
    doubts: &Notify,
    mut renew: impl FnMut() -> F,
) -> String {
    loop {
        let _ = timeout_at(*sent + ttl / 6, doubts.notified()).await;
        let attempts = async {
            loop {
                let began = Instant::now();
                match renew().await {
                    Err(error) if is_transient(&error) => sleep(RETRY_PAUSE).await,
                    result => return result.map(|()| began),
                }
            }
        };
        match timeout_at(*sent + ttl * 2 / 3, attempts).await {
            Ok(Ok(began)) => *sent = began,
            Ok(Err(error)) => return error.to_string(),
            Err(_) => return "no renewal succeeded in time; see `strata why`".into(),
        }
    }
}

/// Returns whether a later attempt may succeed. That includes a lack of space, which an operator may
/// end before the lock expires.
pub fn is_transient(error: &LockError) -> bool {
    let LockError::Txn(error) = error else {
        return false;
    };
    match error.refusal() {
        Some(refusal) => matches!(refusal, Refusal::DiskFull | Refusal::Quota),
        None => !matches!(error, TxnError::Refused(_) | TxnError::InvalidArgument(_)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time that each response takes.
    const LATENCY_MS: u64 = 100;

    /// Renews with these responses, after which calls hang. Returns the times of the calls and of the
    /// loss in milliseconds, and the reason for the loss.
    async fn run(ttl_ms: u64, responses: Vec<Result<(), LockError>>) -> (Vec<u64>, u64, String) {
        let began = Instant::now();
        let now_ms = || began.elapsed().as_millis() as u64;
        let (mut responses, mut calls, mut sent) = (responses.into_iter(), Vec::new(), began);
        let renew = || {
            calls.push(now_ms());
            let response = responses.next();
            async move {
                sleep(Duration::from_millis(LATENCY_MS)).await;
                match response {
                    Some(response) => response,
                    None => std::future::pending().await,
                }
            }
        };
        let ttl = Duration::from_millis(ttl_ms);
        let reason = renew_until_lost(&mut sent, ttl, &Notify::new(), renew).await;
        (calls, now_ms(), reason)
    }

    #[tokio::test(start_paused = true)]
    async fn lock_is_renewed_each_sixth_of_its_ttl_and_abandoned_with_a_third_left() {
        // The TTLs range from the shortest that a lock may have, 3 s, to the longest, one hour.
        for third in [1_000, 2_000, 8_000, 30_000, 1_200_000] {
            let (calls, lost, reason) = run(3 * third, vec![Ok(()); 2]).await;
            assert_eq!(calls, [third / 2, third, 3 * third / 2]);
            assert_eq!(lost, 3 * third);
            assert!(reason.starts_with("no renewal succeeded"), "{reason}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transient_errors_are_retried_but_do_not_extend_the_lock() {
        let failed = Err(LockError::Txn(TxnError::Unavailable("no leader".into())));
        let (calls, lost, _) = run(3_000, vec![failed.clone(), Ok(())]).await;
        assert_eq!((calls, lost), (vec![500, 850, 1_350], 2_850));
        let (calls, lost, _) = run(3_000, vec![failed; 10]).await;
        assert_eq!((calls, lost), (vec![500, 850, 1_200, 1_550, 1_900], 2_000));
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_outlasts_a_lack_of_space_but_no_revoked_grant() {
        for (message, expected) in [
            ("the disk of store 1 is nearly full", vec![500, 850, 1_350]),
            ("quota exceeded: keyspace shop", vec![500, 850, 1_350]),
            ("permission denied: no grant", vec![500]),
        ] {
            let refused = Err(LockError::Txn(TxnError::Refused(message.into())));
            assert_eq!(run(3_000, vec![refused, Ok(())]).await.0, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refused_renewal_ends_the_lock_at_once() {
        let (calls, lost, reason) = run(3_000, vec![Err(LockError::Lost)]).await;
        assert_eq!((calls, lost), (vec![500], 500 + LATENCY_MS));
        assert_eq!(reason, LockError::Lost.to_string());
    }
}
