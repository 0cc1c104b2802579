//! Host name resolution that tolerates a slow resolver.
//!
//! If the first name server is down, every lookup takes five seconds, which is longer than the
//! timeout of a connection attempt. A lookup therefore keeps running after its connection attempt
//! has timed out. Later attempts fall back on that result if their own lookup is slow.
//!
//! Every attempt still starts a new lookup or joins a pending one. When the resolver is fast,
//! address changes therefore take effect immediately.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for a lookup before falling back on the previous result. This is shorter than
/// the shortest connection timeout that a node can be configured with.
const FALLBACK_DELAY: Duration = Duration::from_millis(50);
/// Maximum age of a result that is used as a fallback.
const RESULT_AGE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of cached host names, which also bounds the number of lookup threads.
const NAMES_MAX: usize = 4096;

type Addresses = Vec<SocketAddr>;
type Lookup = dyn Fn(&str) -> io::Result<Addresses> + Send + Sync;

/// Resolves `HOST:PORT`. The caller must apply its own timeout. If the call is cancelled, the
/// lookup continues, and later calls can use its result.
///
/// # Errors
/// The address is malformed, or the resolver reports an error.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    static SYSTEM: LazyLock<Resolver> =
        LazyLock::new(|| Resolver::new(|name| Ok(name.to_socket_addrs()?.collect())));
    match address.parse() {
        Ok(literal) => Ok(vec![literal]),
        Err(_) => SYSTEM.resolve(address, Instant::now()).await,
    }
}

struct Resolver {
    lookup: Arc<Lookup>,
    names: Mutex<BTreeMap<String, watch::Sender<Entry>>>,
}

#[derive(Default)]
struct Entry {
    is_pending: bool,
    /// The latest result and when it arrived. Errors are kept too, so that a caller reports the
    /// lookup's error instead of a timeout.
    latest: Option<(Instant, io::Result<Addresses>)>,
}

impl Entry {
    fn result(&self, now: Instant) -> Option<io::Result<Addresses>> {
        let (arrived, result) = self.latest.as_ref()?;
        (now.duration_since(*arrived) < RESULT_AGE_MAX).then(|| match result {
            Ok(addresses) => Ok(addresses.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        })
    }
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Addresses> + Send + Sync + 'static) -> Self {
        Resolver {
            lookup: Arc::new(lookup),
            names: Mutex::default(),
        }
    }

    async fn resolve(&self, name: &str, now: Instant) -> io::Result<Addresses> {
        let mut entry = self.start(name)?;
        // Wait briefly for a fresh result. If the lookup takes longer, the loop below uses the
        // previous result, if there is one.
        let _ = timeout(FALLBACK_DELAY, entry.changed()).await;
        loop {
            if let Some(result) = entry.borrow_and_update().result(now) {
                return result;
            }
            entry.changed().await.map_err(io::Error::other)?;
        }
    }

    /// Starts a lookup of `name`, unless one is already pending. The returned receiver is notified
    /// when the lookup ends.
    fn start(&self, name: &str) -> io::Result<watch::Receiver<Entry>> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            names.retain(|_, entry| entry.borrow().is_pending);
            if names.len() >= NAMES_MAX {
                return Err(io::Error::other("too many host name lookups are pending"));
            }
        }
        let entry = names.entry(name.to_owned()).or_default().clone();
        let receiver = entry.subscribe();
        let mut was_pending = false;
        entry.send_if_modified(|entry| {
            was_pending = std::mem::replace(&mut entry.is_pending, true);
            // Return false, so that setting the flag does not notify the receivers. Receivers need
            // to be woken only when a lookup has a result.
            false
        });
        if was_pending {
            return Ok(receiver);
        }
        let (lookup, owned_name) = (self.lookup.clone(), name.to_owned());
        let run = move || {
            let result = lookup(&owned_name);
            entry.send_replace(Entry {
                is_pending: false,
                latest: Some((Instant::now(), result)),
            });
        };
        // Use a plain thread, because with `spawn_blocking` the runtime would wait for a slow
        // lookup when the process exits.
        if let Err(error) = std::thread::Builder::new()
            .name("resolver".into())
            .spawn(run)
        {
            names.remove(name);
            return Err(error);
        }
        Ok(receiver)
    }
}
