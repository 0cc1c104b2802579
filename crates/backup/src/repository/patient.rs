//! Retries reads during an outage, so that a long restore or verification need not start again.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::time::{Instant, sleep};

use super::store::{Listing, Store};
use super::{Name, Repository};
use crate::{Error, Result};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

struct Patient {
    inner: Box<dyn Store>,
    patience: Duration,
    /// Until the first listing, a failure more likely means wrong settings.
    has_responded: Cell<bool>,
}

impl Repository {
    /// Retries each failed read for `patience`, once the repository has responded.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        let store = Patient {
            inner: self.store,
            patience,
            has_responded: Cell::new(false),
        };
        Repository {
            store: Box::new(store),
            location: self.location,
        }
    }
}

impl Patient {
    async fn retry<'a, T>(&self, read: impl Fn() -> LocalBoxFuture<'a, Result<T>>) -> Result<T> {
        let began = Instant::now();
        loop {
            match read().await {
                Err(Error::Repository(_))
                    if self.has_responded.get() && began.elapsed() < self.patience =>
                {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }
}

impl Store for Patient {
    fn get(&self, name: Name) -> LocalBoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(self.retry(move || self.inner.get(name)))
    }

    fn list(&self) -> LocalBoxFuture<'_, Result<Listing>> {
        Box::pin(async {
            let listing = self.retry(|| self.inner.list()).await?;
            self.has_responded.set(true);
            Ok(listing)
        })
    }

    fn put(&self, name: Name, bytes: Bytes) -> LocalBoxFuture<'_, Result<bool>> {
        self.inner.put(name, bytes)
    }

    fn delete(&self, names: Vec<Name>) -> LocalBoxFuture<'_, Result<()>> {
        self.inner.delete(names)
    }

    fn prepare(&self) -> Result<()> {
        self.inner.prepare()
    }
}
