//! Tests with DNS lookups that block until the test supplies a result.

use std::sync::mpsc;

use super::*;

const NAME: &str = "node:2379";
const HANG: Duration = Duration::from_secs(60);

fn addresses(host: u8) -> Addresses {
    vec![([127, 0, 0, host], 2379).into()]
}

struct Scripted {
    resolver: Resolver,
    responses: mpsc::Sender<io::Result<Addresses>>,
}

impl Scripted {
    fn new() -> Self {
        let (responses, queue) = mpsc::channel();
        let queue = Mutex::new(queue);
        let resolver = Resolver::new(move |_| queue.lock().recv().map_err(io::Error::other)?);
        Scripted {
            resolver,
            responses,
        }
    }

    /// Completes the pending lookup with `result`.
    async fn complete(&self, result: io::Result<Addresses>) {
        let mut entry = self.resolver.names.lock()[NAME].subscribe();
        self.responses.send(result).unwrap();
        timeout(HANG, entry.changed()).await.unwrap().unwrap();
    }

    async fn resolve(&self, now: Instant) -> io::Result<Addresses> {
        timeout(HANG, self.resolver.resolve(NAME, now))
            .await
            .unwrap()
    }

    async fn assert_waits(&self, now: Instant) {
        assert!(
            timeout(2 * FALLBACK_DELAY, self.resolver.resolve(NAME, now))
                .await
                .is_err()
        );
    }
}

#[tokio::test]
async fn lookup_survives_cancellation_and_is_reused() {
    let (dns, now) = (Scripted::new(), Instant::now());
    dns.assert_waits(now).await;
    dns.assert_waits(now).await;
    let threads = Arc::strong_count(&dns.resolver.lookup) - 1;
    assert_eq!(threads, 1);
    dns.complete(Ok(addresses(1))).await;
    assert_eq!(dns.resolve(now).await.unwrap(), addresses(1));
}

#[tokio::test]
async fn slow_lookup_falls_back_on_the_latest_unexpired_result() {
    let (dns, now) = (Scripted::new(), Instant::now());
    dns.assert_waits(now).await;
    dns.complete(Err(io::Error::other("unknown host"))).await;
    assert_eq!(
        dns.resolve(now).await.unwrap_err().to_string(),
        "unknown host"
    );
    for host in [1, 2] {
        dns.complete(Ok(addresses(host))).await;
        assert_eq!(dns.resolve(now).await.unwrap(), addresses(host));
    }
    dns.assert_waits(Instant::now() + RESULT_AGE_MAX).await;
}

#[test]
fn number_of_cached_host_names_is_bounded() {
    let dns = Scripted::new();
    for is_pending in [true, false] {
        let entry = watch::Sender::new(Entry {
            is_pending,
            latest: None,
        });
        *dns.resolver.names.lock() = (0..NAMES_MAX)
            .map(|name| (name.to_string(), entry.clone()))
            .collect();
        assert_eq!(dns.resolver.start(NAME).is_err(), is_pending);
        assert!(dns.resolver.names.lock().len() <= NAMES_MAX);
    }
}
