//! The calls of backups and restores: raw pairs with their absolute expiry times, service safe points, and scattering.

use crate::attempt::{Call, Kind};
use crate::channels::MESSAGE_BYTES_MAX;
use crate::raw::SendPart;
use crate::scheduler::timed;
use crate::txn::encode_key;
use crate::{Connection, Error, RawClient, Result, Scheduler, Timestamp};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use strata_proto::pdpb;
use strata_proto::stratapb::bulk_client::BulkClient;
use strata_proto::stratapb::{
    DumpPage, DumpRequest, LoadCommand, LoadRequest, LoadResponse, RawSpace, StoredPair,
};

/// A pair, after its key in the form of a region boundary.
type Routed = (Bytes, StoredPair);

fn client(connection: Connection) -> BulkClient<Connection> {
    BulkClient::new(connection).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl RawClient {
    /// The first pairs of a range, about a mebibyte from one region at one instant. The bounds have the form of
    /// region boundaries, and an empty `end` is unbounded.
    ///
    /// # Errors
    /// As [`Self::scan`], and [`Error::Refused`] by an older version.
    pub async fn dump(&self, space: RawSpace, start: &Bytes, end: &Bytes) -> Result<DumpPage> {
        let send = |call: Call| {
            let request = DumpRequest {
                context: Some(call.context),
                space: space.into(),
                start: start.clone(),
                end: end.clone(),
            };
            async move {
                client(call.connection)
                    .dump(timed(request, call.time))
                    .await
            }
        };
        let page = self.on_key(start, Kind::Read, send).await?.page;
        let advances = |page: &DumpPage| page.next.is_empty() || page.next > start;
        page.filter(advances)
            .ok_or_else(|| Error::Malformed("a page is missing, or does not advance".into()))
    }

    /// As [`Self::batch_put`], with an absolute expiry time for each pair. Keys of API v2 include their prefix.
    ///
    /// # Errors
    /// As [`Self::put`], and [`Error::Refused`] until every node supports it.
    pub async fn load(&self, space: RawSpace, pairs: Vec<StoredPair>) -> Result<()> {
        let send: SendPart<Routed, LoadResponse> =
            Arc::new(move |call: Call, part: Vec<Routed>| {
                let pairs = part.into_iter().map(|(_, pair)| pair).collect();
                let request = LoadRequest {
                    context: Some(call.context),
                    command: Some(LoadCommand {
                        space: space.into(),
                        pairs,
                    }),
                };
                Box::pin(async move {
                    client(call.connection)
                        .load(timed(request, call.time))
                        .await
                })
            });
        let routed = pairs.into_iter().map(|pair| match space {
            RawSpace::RawV1 => (pair.key.clone(), pair),
            RawSpace::RawV2 => (encode_key(&pair.key), pair),
        });
        let size: fn(&Routed) -> (&Bytes, usize) =
            |(key, pair)| (key, pair.key.len() + pair.value.len());
        let routed = Vec::from_iter(routed);
        let (mut rest, mut count) = (&routed[..], routed.len());
        while !rest.is_empty() {
            count = count.min(rest.len());
            match self
                .on_batch(
                    rest[..count].to_vec(),
                    size,
                    self.repeatable(),
                    send.clone(),
                )
                .await
            {
                Ok(_) => rest = &rest[count..],
                // The cluster's entries are smaller than a part.
                Err(Error::EntryTooLarge { .. }) if count > 1 => count /= 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Scheduler {
    /// Keeps a timestamp readable for a service during `ttl`, in whole seconds; zero ends that. Returns false if
    /// garbage collection has already passed the timestamp.
    ///
    /// # Errors
    /// As [`Self::region`].
    pub async fn hold_timestamp(
        &self,
        service: &str,
        timestamp: Timestamp,
        ttl: Duration,
    ) -> Result<bool> {
        let mut budget = self.budget();
        let response = self.unary(&mut budget, |mut client, header, time| {
            let request = pdpb::UpdateServiceGcSafePointRequest {
                header: Some(header),
                service_id: service.to_owned().into(),
                ttl: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX),
                safe_point: timestamp.version(),
            };
            async move {
                client
                    .update_service_gc_safe_point(timed(request, time))
                    .await
            }
        });
        Ok(response.await?.min_safe_point <= timestamp.version())
    }

    /// Asks the scheduler to spread the leaders of these regions over their stores, without waiting for that.
    ///
    /// # Errors
    /// As [`Self::region`].
    pub async fn scatter(&self, region_ids: &[u64]) -> Result<()> {
        let mut budget = self.budget();
        let response = self.unary(&mut budget, |mut client, header, time| {
            let request = pdpb::ScatterRegionRequest {
                header: Some(header),
                regions_id: region_ids.to_vec(),
                ..Default::default()
            };
            async move { client.scatter_region(timed(request, time)).await }
        });
        response.await.map(drop)
    }
}
