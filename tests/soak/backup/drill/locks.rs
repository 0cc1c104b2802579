//! The successive holders of a lock among the first application's keys, and clocks that jump.

use std::time::Instant;

use strata_client::txn::LockError;

use super::*;

/// The model of the keys omits this one. No step erases it.
pub(super) const LOCK: &str = "k/-lock";
/// The node whose clock jumps.
pub(super) const JUMPING: u64 = 2;

impl Drill {
    /// Checks that only the last holder can write.
    pub(super) async fn check_holders(&self) {
        let tokens = &self.apps[0].tokens;
        for token in tokens {
            let has_passed = passes(&self.client, LOCK.as_bytes(), *token).await;
            assert_eq!(
                has_passed,
                Some(token) == tokens.last(),
                "token {token} of {tokens:?}"
            );
        }
    }

    pub(super) async fn pass_lock(&mut self) {
        self.check_holders().await;
        let (key, last) = (
            LOCK.as_bytes(),
            self.apps[0].tokens.last().copied().unwrap_or(0),
        );
        let token = eventually("the next holder", async || {
            // If this fails, so does the acquisition.
            let _ = self.client.release_lock(key, last).await;
            self.client
                .acquire_lock(key, &last.to_string(), Duration::from_secs(3600))
                .await
        })
        .await;
        assert!(token > last, "token {token} follows {last}");
        self.apps[0].tokens.push(token);
    }

    async fn move_scheduler(&self, to: u64) {
        succeed(
            &self.cluster,
            ADMIN,
            &format!("region transfer-leader 1 --to {to}"),
        )
        .await;
    }

    /// Lets a node with a wrong clock lead region 1, while a lock is held.
    pub(super) async fn jump_clock(&mut self) {
        let (sent, ttl) = (Instant::now(), Duration::from_secs(40));
        eventually("a lock", || {
            self.client.acquire_lock(b"timed", "holder", ttl)
        })
        .await;
        for offset in [-50, 50] {
            self.clock.set_wall_offset(offset);
            for leader in [JUMPING, 1] {
                self.move_scheduler(leader).await;
                let is_taken = eventually("a response", async || {
                    match self.client.acquire_lock(b"timed", "rival", ttl).await {
                        Err(LockError::Txn(error)) => Err(error),
                        result => Ok(result.is_ok()),
                    }
                })
                .await;
                assert!(
                    !is_taken || sent.elapsed() > ttl,
                    "a clock has shortened the lock"
                );
            }
        }
        self.clock.set_wall_offset(0);
    }

    /// Writes just after changes of region 1's leader, notes the date, and makes a mistake.
    pub(super) async fn date_after_failovers(&mut self) -> Moment {
        for leader in [3, 2, 1] {
            self.move_scheduler(leader).await;
            commit(&self.client, b"k/0", leader.to_string()).await;
            self.apps[0].keys[TXN].insert("k/0".into(), leader.to_string());
        }
        let moment = Moment {
            app: 0,
            time: note_date(),
            keys: self.apps[0].keys.clone(),
        };
        self.put(0, TXN, 0, 4).await;
        moment
    }
}
