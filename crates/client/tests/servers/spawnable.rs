//! Checks at compile time that programs can pass administrative calls to `tokio::spawn`.
//!
//! These calls share a generic helper that takes an async closure. Whether the resulting futures are
//! `Send` is inferred, so a change to the helper could break released programs without changing
//! any signature.

use std::num::NonZeroU64;

use strata_client::Admin;
use strata_proto::stratapb::change_access_request::Change as AccessChange;
use strata_proto::stratapb::change_cluster_request::Change;

const _: fn(Admin, AccessChange) = |admin, access| {
    tokio::spawn(async move {
        let _ = admin.forget_store(1).await;
        let _ = admin.change_cluster(Change::Paused(true)).await;
        let _ = admin.set_api_v1(Default::default()).await;
        let _ = admin.scheduling().await;
        let _ = admin.move_peer(1, None, None).await;
        let _ = admin.change_access(access).await;
        let _ = admin.access(true).await;
        let _ = admin.set_http_api(true).await;
        let _ = admin.change_keyspace(Default::default()).await;
        let _ = admin.update_restores(Default::default()).await;
        let _ = admin.backups().await;
        let _ = admin.report_backup(Default::default()).await;
        let _ = admin.erasures(0).await;
        let _ = admin.merge_region(1, |_| ()).await;
        let _ = admin.usage(None).await;
        let _ = admin.verify_region(1, NonZeroU64::MIN, |_| ()).await;
        let _ = admin.topology().await;
        let _ = admin.set_leader_zones(&[]).await;
    });
};
