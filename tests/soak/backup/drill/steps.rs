//! What operators and applications do during the drill.

use super::super::copies::{drill_on, put_back, take_cold_copy};
use super::*;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Undo,
    Restore,
    Erase,
    DeleteKeyspace,
    ExceedQuota,
    CleanUp,
    RunCopy,
    Revert,
    JoinAndDrain,
    Unmount,
    Kill,
    JumpClock,
    UndoToDate,
}

impl Step {
    pub(super) const ALL: [Step; 13] = {
        use Step::*;
        [
            Undo,
            Restore,
            Erase,
            DeleteKeyspace,
            ExceedQuota,
            CleanUp,
            RunCopy,
            Revert,
            JoinAndDrain,
            Unmount,
            Kill,
            JumpClock,
            UndoToDate,
        ]
    };
}

impl Drill {
    pub(super) async fn take(&mut self, step: Step) {
        let app = self.random.random_range(0..USERS.len());
        let earlier = self.apps[app]
            .undoable
            .choose(&mut self.random)
            .unwrap()
            .clone();
        println!("{step:?}, with application {app}");
        match step {
            Step::Undo => self.undo("", earlier).await,
            Step::JumpClock => self.jump_clock().await,
            Step::UndoToDate => {
                let moment = self.date_after_failovers().await;
                self.undo("", moment).await;
            }
            Step::Restore => {
                let any = self.restorable.choose(&mut self.random).unwrap().clone();
                self.restore(any).await;
            }
            Step::Erase => self.erase(earlier).await,
            Step::DeleteKeyspace => self.delete_keyspace().await,
            Step::ExceedQuota => {
                self.exceed_quota(app, TXN, 0..8, 200_000).await;
                self.restore(earlier).await;
                self.change(ADMIN, &format!("quota set 1GB {}", scope(app)))
                    .await;
            }
            Step::CleanUp => {
                let usage = json(&self.cluster, &words(&format!("usage {}", scope(app))), b"");
                let limit = usage["scopes"][0]["bytes"].as_u64().unwrap() + 100_000;
                let junk = 10..15 + (limit / 100_000) as u32;
                self.exceed_quota(app, RAW, junk.clone(), limit).await;
                for number in junk {
                    self.delete(app, RAW, number).await;
                }
                self.put(app, RAW, 0, 4).await;
                self.change(ADMIN, &format!("quota set 1GB {}", scope(app)))
                    .await;
            }
            Step::RunCopy => self.run_copy().await,
            Step::Revert => self.revert(app).await,
            Step::JoinAndDrain => {
                let id = self.cluster.join().await;
                self.write_and_check().await;
                self.change(ADMIN, &format!("store drain {id}")).await;
                self.cluster.kill(id);
            }
            Step::Unmount => {
                let away = format!("{}.away", self.repo);
                std::fs::rename(&self.repo, &away).unwrap();
                work(&self.cluster, "unmounted").await;
                std::fs::rename(away, &self.repo).expect("the repository was not recreated");
            }
            Step::Kill => {
                let id = self.random.random_range(1..=3);
                self.cluster.kill(id);
                self.follower.take().unwrap().kill();
                self.put(app, TXN, 0, 4).await;
                self.cluster.start_node(id);
                self.follower = Some(follow(&self.cluster, &self.repo));
            }
        }
    }

    /// Kills a command at a random point, and repeats it. The other application's backups must work meanwhile.
    async fn return_to(&mut self, command: &str, Moment { app, time, keys }: Moment) {
        let line = format!("{command} {time} {}", scope(app));
        self.interrupt(ADMIN, &line, 600).await;
        let backup = attempt(
            &self.cluster,
            &format!("backup create /dev/null {}", scope(1 - app)),
        );
        ok(&self.cluster, &line);
        check_keys(&self.cluster, app, &keys).await;
        self.check_holders().await;
        backup.expect(0);
        self.apps[app].keys = keys;
    }

    async fn undo(&mut self, flags: &str, mut moment: Moment) {
        moment.keys[RAW] = self.apps[moment.app].keys[RAW].clone();
        self.return_to(&format!("undo --yes {flags} --to"), moment)
            .await;
    }

    async fn restore(&mut self, moment: Moment) {
        self.return_to(
            &format!("backup restore {} --overwrite --at", self.repo),
            moment,
        )
        .await;
    }

    fn assert_undo_fails(&self, moment: &Moment, reason: &str) {
        assert_fails(
            attempt(
                &self.cluster,
                &format!("undo --yes --to {} {}", moment.time, scope(moment.app)),
            ),
            reason,
        );
    }

    async fn erase(&mut self, mut earlier: Moment) {
        let app = earlier.app;
        // The deletion of a range without versions erases no history.
        self.put(app, TXN, 7, 4).await;
        for kind in KINDS {
            self.change(ADMIN, &format!("{kind} delete-range k/4 k0 {}", FLAGS[app]))
                .await;
        }
        for keys in [&mut earlier.keys[TXN], &mut self.apps[app].keys[RAW]] {
            keys.retain(|key, _| key.as_str() < "k/4");
        }
        self.watches[app].take().unwrap().expect_erasure();
        self.assert_undo_fails(&earlier, "--allow-erased");
        self.undo("--allow-erased", earlier).await;
        self.apps[app].undoable.clear();
    }

    /// Replaces the keyspace with an empty one. Its data must remain restorable into another cluster.
    async fn delete_keyspace(&mut self) {
        let last = std::mem::take(&mut self.apps[SHOP]).undoable.pop().unwrap();
        for verb in ["disable", "delete", "create"] {
            self.change(ADMIN, &format!("keyspace {verb} shop")).await;
        }
        self.change(ADMIN, "user grant bob --keyspace shop").await;
        self.watches[SHOP]
            .take()
            .unwrap()
            .expect_end("keyspace was deleted");
        self.assert_undo_fails(&last, "precedes the creation of the keyspace");
        self.restorable.retain(|moment| moment.app != SHOP);
        let other = one_node().await;
        ok(
            &other,
            &format!(
                "backup restore {} --keyspace shop --at {}",
                self.repo, last.time
            ),
        );
        check_keys(&other, SHOP, &last.keys).await;
    }

    async fn exceed_quota(
        &mut self,
        app: usize,
        kind: usize,
        junk: std::ops::Range<u32>,
        limit: u64,
    ) {
        for number in junk {
            self.put(app, kind, number, 100_000).await;
        }
        self.change(ADMIN, &format!("quota set {limit}B {}", scope(app)))
            .await;
        let put = format!("{} put k/9 x {}", KINDS[kind], FLAGS[app]);
        wait_printed(&self.cluster, "quota list", "(exceeded)").await;
        eventually_sync("a refusal", || {
            attempt_as(&self.cluster, USERS[app], &put)
                .stderr
                .find("delete data, or raise the quota")
                .ok_or(())
        })
        .await;
        self.delete(app, kind, 9).await;
        self.put(1 - app, kind, 0, 4).await;
    }

    /// Starts two nodes of a cold copy and a new one, which then finds only the original.
    async fn run_copy(&mut self) {
        take_cold_copy(&mut self.cluster).await;
        work(&self.cluster, "original").await;
        let mut beside = drill_on(&self.cluster);
        beside.start_node(1);
        beside.start_node(2);
        beside.wait_ready().await;
        beside.join().await;
        succeed(&beside, ADMIN, "txn put k/copy 1").await;
        self.write_and_record().await;
        beside.kill(1);
        beside.kill(2);
        self.write_and_check().await;
        wait_printed(&self.cluster, "why", &beside.address(4)).await;
    }

    /// Replaces the cluster with a cold copy. Both the new and the lost history must be restorable.
    async fn revert(&mut self, app: usize) {
        take_cold_copy(&mut self.cluster).await;
        let copied = self.apps.clone();
        self.put(app, TXN, 8, 4).await;
        self.write_and_check().await;
        let lost = self.apps[app].undoable.pop().unwrap();
        put_back(&mut self.cluster, &[1, 2, 3]).await;
        self.apps = copied;
        self.write_and_record().await;
        self.restore(self.apps[app].undoable.last().unwrap().clone())
            .await;
        self.restore(lost).await;
        for watch in &mut self.watches {
            watch.take().unwrap().expect_end("was reverted");
        }
    }
}
