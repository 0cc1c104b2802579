//! Reads the record of erasures.

use strata_proto::stratapb::{ErasureList, ErasuresRequest};

use super::{Admin, Client};
use crate::error::Result;

impl Admin {
    /// Returns the transactional range deletions whose number is above `after_number`. Stores
    /// record them from cluster level 11 on. A client receives only the parts that it may read.
    ///
    /// # Errors
    /// [`Error::Refused`](crate::Error::Refused) if the node runs an older version, and
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time.
    pub async fn erasures(&self, after_number: u64) -> Result<ErasureList> {
        let request = ErasuresRequest { after_number };
        self.call_any_node(request, Client::erasures).await
    }

    /// Like [`Self::erasures`], but a node of an older version yields the default list.
    pub(crate) async fn erasures_if_supported(&self, after_number: u64) -> Result<ErasureList> {
        let request = ErasuresRequest { after_number };
        let environment = self.scheduler.environment();
        let call = |connection, time| async move {
            match environment.erasures(connection, request, time).await {
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    Ok(tonic::Response::new(ErasureList::default()))
                }
                result => result,
            }
        };
        let timeout = self.scheduler.options().attempt_timeout;
        self.call_tracking_loss(timeout, &mut false, call).await
    }
}
