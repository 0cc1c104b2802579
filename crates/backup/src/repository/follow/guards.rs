//! Checks that a follower still reads the history, and writes to the repository, with which it began.

use bytes::Bytes;

use super::{Follower, Source};
use crate::repository::status::View;
use crate::repository::{Name, Problem};
use crate::{Error, Result};

/// Number of clock readings in each entry. Each takes about 30 bytes.
const CLOCK_READINGS_MAX: usize = 32;

impl<S: Source> Follower<'_, S> {
    /// Fails with [`Error::Forked`] unless the cluster continues the history of the last check. Call
    /// this between reading data and storing it.
    pub(super) async fn check_history(&self) -> Result<()> {
        let _turn = self.marking.lock().await;
        let known = self.state.borrow().mark;
        let mark = self.source.mark(known).await?;
        let mut clock = self.source.clock().await?;
        clock.drain(..clock.len().saturating_sub(CLOCK_READINGS_MAX));
        let mut state = self.state.borrow_mut();
        (state.mark, state.clock) = (mark, clock);
        Ok(())
    }

    /// Checks that this follower's last entry is in place. Call this before each write or deletion.
    pub(super) async fn check_repository(&self) -> Result<()> {
        let (number, checksum) = {
            let head = &self.state.borrow().head;
            (head.number, head.checksum)
        };
        let end = self.repository.store.get_end(Name::Entry(number)).await?;
        if end.is_some_and(|end| end.ends_with(&checksum.to_be_bytes())) {
            return Ok(());
        }
        let newest = self.same_repository().await?.head;
        if newest.number >= number && newest.manifest.run_id != self.options.run_id {
            return Err(Error::Displaced);
        }
        Err(Error::Damaged(Name::Entry(number), Problem::Missing))
    }

    /// Creates an object in the repository that this follower has opened.
    pub(super) async fn create(&self, name: Name, bytes: &Bytes) -> Result<()> {
        self.check_repository().await?;
        self.repository.create(name, bytes).await
    }

    /// Reads the repository at this follower's location, which must be the one that it has opened.
    pub(super) async fn same_repository(&self) -> Result<View> {
        let (id, location) = (
            self.state.borrow().head.manifest.identity.id,
            &self.repository.location,
        );
        match self.repository.view().await {
            // This error is retried. After an exit, a supervisor would start a repository under the mount point.
            Err(Error::NoRepository(_)) => Err(Error::Repository(format!(
                "repository {location} has vanished: mount it again, or restart the follower to create a new one"
            ))),
            Ok(view) if view.head.manifest.identity.id != id => {
                Err(Error::RepositoryReplaced(location.clone()))
            }
            view => view,
        }
    }
}
