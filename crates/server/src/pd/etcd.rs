//! The two etcd calls that TiKV's clients make on PD's port. Without these calls, transactional Go
//! clients either fail to start, or fail all reads after 100 seconds.
//!
//! Reads of other keys are refused, because a misdirected application of etcd would take an empty
//! response for an empty configuration.

use std::sync::Arc;
use std::time::Duration;

use strata_proto::etcdserverpb::{
    KeyValue, Member, MemberListRequest, MemberListResponse, RangeRequest, RangeResponse,
    ResponseHeader,
};
use strata_proto::rpc;
use tonic::{Request, Response, Status};

use super::PdService;
use crate::add_handlers;
use crate::protocol::NOT_ETCD;
use crate::rpc::handlers::{Handlers, RpcResult};

/// The etcd key of the safe point. API v2 clients prefix it with their keyspace.
const SAFE_POINT_KEY: &[u8] = b"/tidb/store/gcworker/saved_safe_point";
/// `etcdctl endpoint health` reads this key, and ignores the value. Scripts check a PD in that way.
const HEALTH_KEY: &[u8] = b"health";
/// The Java client looks for address mappings and TiFlash replicas under these prefixes, and programs that
/// collect garbage as TiDB does look for its servers. There are none.
const EMPTY_PREFIXES: [&[u8]; 4] = [
    b"/client/url-mapping/",
    b"/tiflash/",
    b"/tidb/",
    b"/keyspaces/tidb/",
];

impl PdService {
    fn etcd_header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.control.cluster().client_cluster_id(),
            member_id: self.control.cluster().store_id,
        })
    }

    /// Adds the handlers of `etcdserverpb.KV` and `etcdserverpb.Cluster`.
    pub(super) fn register_etcd(self: &Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(self),
            rpc::etcd_kv::Range => range,
            rpc::etcd_cluster::MemberList => member_list,
        );
    }

    async fn range(
        &self,
        request: Request<RangeRequest>,
        time: Duration,
    ) -> RpcResult<RangeResponse> {
        let key = request.get_ref().key.clone();
        let is_safe_point = key.ends_with(SAFE_POINT_KEY);
        if !is_safe_point
            && key != HEALTH_KEY
            && !EMPTY_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        {
            return Err(Status::invalid_argument(NOT_ETCD));
        }
        let mut kvs = Vec::new();
        if is_safe_point {
            let read = self.read_gc_state(None, request, time).await?;
            let state = read.gc_state.unwrap_or_default();
            kvs.push(KeyValue {
                key,
                value: state.txn_safe_point.to_string().into(),
            });
        }
        Ok(Response::new(RangeResponse {
            header: self.etcd_header(),
            count: kvs.len() as i64,
            kvs,
        }))
    }

    async fn member_list(
        &self,
        _: Request<MemberListRequest>,
        _: Duration,
    ) -> RpcResult<MemberListResponse> {
        let members = self.members(0, None).members.into_iter();
        let members = members.map(|member| Member {
            id: member.member_id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
        });
        Ok(Response::new(MemberListResponse {
            header: self.etcd_header(),
            members: members.collect(),
        }))
    }
}
