//! Reads the record of erasures.

use strata_proto::stratapb::{ErasureList, ErasuresRequest};

use super::Admin;
use crate::error::Result;

impl Admin {
    /// Returns the transactional range deletions whose number is above `after_number`. A client
    /// receives only the parts that it may read.
    ///
    /// # Errors
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time.
    pub async fn erasures(&self, after_number: u64) -> Result<ErasureList> {
        let request = ErasuresRequest { after_number };
        let environment = self.scheduler.environment();
        let call = |connection, time| environment.erasures(connection, request, time);
        let timeout = self.scheduler.options().attempt_timeout;
        self.call_tracking_loss(timeout, &mut false, call).await
    }
}
