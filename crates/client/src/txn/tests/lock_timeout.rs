//! Tests the lock timeout against a store in which another transaction has locked the key `a`.

use super::*;
use crate::Scan;
use crate::internal::with_backend;

/// The value of both the lock timeout and the operation timeout, which the command line also sets
/// to one value. It is deliberately not a multiple of a store's maximum wait for a lock.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// Latency of each request, excluding its wait for the lock.
const LATENCY: Duration = Duration::from_millis(20);
/// How long after the timeout a call may return. This allows for five requests: the attempt in
/// flight at the deadline, one more attempt, a status check after each of the two, and a rollback.
const LATE_MAX: Duration = LATENCY.saturating_mul(5);

struct Store {
    /// Provides timestamps, routes and the clock.
    script: Arc<Script>,
    lock: LockInfo,
    /// When the lock is released.
    until: Duration,
}

impl Store {
    fn respond(&self, request: &Request) -> Reply {
        let lock = (self.now() < self.until).then(|| self.lock.clone());
        let error = lock.clone().map(|lock| key_error!(locked: Some(lock)));
        let errors = Vec::from_iter(error.clone());
        match request {
            Request::Get(_) => reply!(Get GetResponse, error: error),
            Request::BatchGet(_) => reply!(BatchGet BatchGetResponse, error: error),
            Request::Scan(_) => reply!(Scan ScanResponse, error: error),
            Request::Prewrite(_) => {
                reply!(Prewrite PrewriteResponse, errors: errors, one_pc_commit_ts: START)
            }
            Request::PessimisticLock(_) => {
                reply!(PessimisticLock PessimisticLockResponse, errors: errors)
            }
            Request::CheckTxnStatus(_) => reply!(CheckTxnStatus CheckTxnStatusResponse,
                lock_ttl: self.lock.lock_ttl,
                lock_info: Some(self.lock.clone())),
            _ => Err(Failure::Fatal("not part of the test".into())),
        }
    }
}

impl Backend for Store {
    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        self.script.timestamp(timeout)
    }

    fn locate(&self, at: Position, time: Duration) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        self.script.locate(at, time)
    }

    fn send(&self, _: Arc<Route>, request: Request, timeout: Duration) -> BoxFuture<'_, Reply> {
        let wait = match &request {
            Request::PessimisticLock(lock) => Duration::from_millis(lock.wait_timeout as u64),
            _ => Duration::ZERO,
        };
        Box::pin(async move {
            self.sleep(timeout.min(LATENCY + wait)).await;
            match timeout < LATENCY + wait {
                true => lost(),
                false => self.respond(&request),
            }
        })
    }

    fn now(&self) -> Duration {
        self.script.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        self.script.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.script.spawn(task);
    }
}

/// Runs each kind of call against each kind of lock. `check` gets the result, the lock holder and
/// the elapsed time.
async fn each_wait(until: Duration, check: impl Fn(TxnResult<()>, u64, Duration)) {
    // The last lock holder in this list starts between the caller's first and second attempts. The
    // first attempt is older than that holder, so its commit fails at once. The second attempt is
    // younger than the holder, so its commit waits for the lock.
    let holders = [
        (Op::PessimisticLock, START - 1),
        (Op::Put, START - 1),
        (Op::Put, START + 1),
    ];
    for (kind, holder) in holders {
        for call in ["get", "batch get", "scan", "put", "pessimistic put"] {
            println!("{call} against {kind:?} of {holder}");
            let lock = LockInfo {
                lock_version: holder,
                lock_ttl: 3_600_000,
                lock_type: kind.into(),
                ..lock("a", false, 0)
            };
            let script = scripted(Vec::new()).1;
            let store = Arc::new(Store {
                script,
                lock,
                until,
            });
            let options = Options {
                operation_timeout: TIMEOUT,
                seed: 1,
                ..Options::default()
            };
            let client = with_backend(store.clone(), options).with_lock_timeout(TIMEOUT);
            let options = TxnOptions {
                pessimistic: call == "pessimistic put",
                attempts: 2,
                ..TxnOptions::default()
            };
            let result = client.run_with(options, async |txn| match call {
                "get" => txn.get(b"a").await.map(drop),
                "batch get" => txn.batch_get(&["a"]).await.map(drop),
                "scan" => txn.scan(Scan::default()).await.map(drop),
                _ => txn.put(b"a", "1").await,
            });
            check(result.await, holder, store.now());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_lock_wait_times_out_and_reports_the_holder() {
    each_wait(Duration::MAX, |result, holder, time| {
        let key = "a".into();
        assert_eq!(result, Err(TxnError::Locked { key, holder }));
        assert!((TIMEOUT..=TIMEOUT + LATE_MAX).contains(&time), "{time:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn call_succeeds_if_the_lock_is_released_just_in_time() {
    each_wait(TIMEOUT - 2 * LATENCY, |result, _, _| {
        assert_eq!(result, Ok(()))
    })
    .await;
}
