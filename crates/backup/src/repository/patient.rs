//! Retries reads during an outage, so that a long restore or verification need not start again.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::time::{Instant, sleep};

use super::status::entry_numbers;
use super::store::{Listing, Store};
use super::{Name, Repository};
use crate::{Error, Result};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

struct Patient {
    inner: Box<dyn Store>,
    patience: Duration,
    /// The newest entry that was listed. Without one, a failure more likely means wrong settings.
    newest: Cell<Option<u64>>,
}

impl Repository {
    /// Retries each failed read for `patience`, once the repository has responded.
    #[must_use]
    pub fn with_patience(self, patience: Duration) -> Self {
        let store = Patient {
            inner: self.store,
            patience,
            newest: Cell::new(None),
        };
        Repository {
            store: Box::new(store),
            location: self.location,
        }
    }
}

impl Patient {
    /// Fails instead of reporting an object as missing if the newest entry has vanished too.
    async fn get_if_mounted(&self, name: Name) -> Result<Option<Bytes>> {
        let found = self.inner.get(name).await?;
        let (None, Some(newest)) = (&found, self.newest.get().map(Name::Entry)) else {
            return Ok(found);
        };
        match self.inner.get(newest).await? {
            Some(_) => self.inner.get(name).await,
            None => Err(Error::Repository(format!(
                "object {newest} has vanished: check that the repository is mounted"
            ))),
        }
    }

    async fn retry<'a, T>(&self, read: impl Fn() -> LocalBoxFuture<'a, Result<T>>) -> Result<T> {
        let began = Instant::now();
        loop {
            match read().await {
                Err(Error::Repository(_))
                    if self.newest.get().is_some() && began.elapsed() < self.patience =>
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
        Box::pin(self.retry(move || Box::pin(self.get_if_mounted(name))))
    }

    fn list(&self) -> LocalBoxFuture<'_, Result<Listing>> {
        Box::pin(async {
            let listing = self.retry(|| self.inner.list()).await?;
            self.newest.set(entry_numbers(&listing).next());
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
