//! An administrator who aborts whichever transaction holds a lock, while its client may be running.

use std::time::Duration;

use strata_client::txn::Ending;

use super::SUPERVISOR;
use crate::cluster::Cluster;

const PAUSE: Duration = Duration::from_millis(10);

pub(super) struct Aborter;

impl Aborter {
    pub(super) fn start(cluster: &mut Cluster, space: usize) {
        let (admin, _) = cluster.start_process(space);
        cluster.journal().running_clients += 1;
        let run = async move {
            for key in admin.keys.iter().cycle() {
                admin.port.sleep(PAUSE).await;
                if admin.journal.lock().is_stopping {
                    break;
                }
                if let Ok(Some(lock)) = admin.client.lock_on(key).await
                    && let Ok(Some(ending)) = admin.client.abort(lock.holder).await
                {
                    admin.journal.lock().aborted.push((lock.holder, ending));
                }
            }
            admin.journal.lock().running_clients -= 1;
        };
        cluster.spawn(SUPERVISOR, Box::pin(run));
    }
}

impl Cluster {
    /// Returns the reported outcome of each abort, with the commit timestamp that the stores have
    /// recorded for its transaction.
    #[must_use]
    pub fn aborts(&self) -> Vec<(Ending, Option<u64>)> {
        let journal = self.journal();
        let outcomes = journal.aborted.iter().map(|(start_ts, ending)| {
            let mut commits = journal
                .spaces
                .iter()
                .flat_map(|space| &space.history.commits);
            let commit = commits.find(|record| record.start_ts == *start_ts);
            (*ending, commit.map(|record| record.commit_ts))
        });
        outcomes.collect()
    }
}
