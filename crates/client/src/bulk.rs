//! Calls for backup, restore and import: dumping and loading raw pairs with their expiry times,
//! holding service safe points, and scattering regions.

use crate::attempt::{Kind, StoreResponse};
use crate::call::Call;
use crate::raw::{SendPart, send_deletions};
use crate::raw_keys::RawKeys;
use crate::rpc::{MESSAGE_BYTES_MAX, timed};
use crate::{Connection, Error, RawClient, Result, Scheduler, Timestamp};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use strata_keys::memcomparable;
use strata_proto::stratapb::bulk_client::BulkClient;
use strata_proto::stratapb::{
    DumpPage, DumpRequest, LoadCommand, LoadRequest, LoadResponse, RawSpace, StoredPair,
};
use strata_proto::{kvrpcpb, pdpb};

/// A pair with its routing key, which is encoded like a region boundary.
type Routed = (Bytes, StoredPair);

fn client(connection: Connection) -> BulkClient<Connection> {
    BulkClient::new(connection).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl RawClient {
    /// Returns a client that routes keys as they are, without adding a keyspace prefix or encoding
    /// them. Bulk calls need such a client, because they take the key space as an argument instead
    /// of using the client's keyspace.
    fn without_keyspace(&self) -> Self {
        Self {
            core: self.core.clone(),
            keys: RawKeys::V1,
        }
    }

    /// Returns the first pairs of a range: about 1 MiB, read from one snapshot of one region. The
    /// bounds must be encoded like region boundaries. An empty `end` means no upper bound.
    ///
    /// # Errors
    /// Same as [`Self::scan`].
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
        let plain = self.without_keyspace();
        let page = plain.on_key(start, Kind::Read, send).await?.page;
        let advances = |page: &DumpPage| page.next.is_empty() || page.next > start;
        page.filter(advances)
            .ok_or_else(|| Error::Malformed("a page is missing, or does not advance".into()))
    }

    /// Like [`Self::batch_put`], but each pair has an absolute expiry time. API v2 keys must
    /// include their prefix.
    ///
    /// # Errors
    /// Same as [`Self::put`].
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
        self.write_routed(space, pairs, send).await
    }

    /// Like [`Self::batch_delete`], for keys as [`Self::dump`] returns them.
    ///
    /// # Errors
    /// Same as [`Self::batch_delete`].
    pub async fn unload(&self, space: RawSpace, keys: &[Bytes]) -> Result<()> {
        let send: SendPart<Routed, _> = Arc::new(move |mut call: Call, part: Vec<Routed>| {
            if space == RawSpace::RawV2 {
                call.context.api_version = kvrpcpb::ApiVersion::V2.into();
            }
            send_deletions(call, part.into_iter().map(|(_, pair)| pair.key).collect())
        });
        let pairs = Vec::from_iter(keys.iter().map(|key| StoredPair {
            key: key.clone(),
            ..StoredPair::default()
        }));
        self.write_routed(space, pairs, send).await
    }

    /// Sends pairs with full keys to their regions, in parts that fit a log entry.
    async fn write_routed<T: StoreResponse + Send + 'static>(
        &self,
        space: RawSpace,
        pairs: Vec<StoredPair>,
        send: SendPart<Routed, T>,
    ) -> Result<()> {
        let routed = pairs.into_iter().map(|pair| match space {
            RawSpace::RawV1 => (pair.key.clone(), pair),
            RawSpace::RawV2 => (memcomparable::encode(&pair.key).into(), pair),
        });
        let size: fn(&Routed) -> (&Bytes, usize) =
            |(key, pair)| (key, pair.key.len() + pair.value.len());
        let (routed, plain) = (Vec::from_iter(routed), self.without_keyspace());
        let (mut rest, mut count) = (&routed[..], routed.len());
        while !rest.is_empty() {
            count = count.min(rest.len());
            match plain
                .on_batch(
                    rest[..count].to_vec(),
                    size,
                    self.repeatable(),
                    send.clone(),
                )
                .await
            {
                Ok(_) => rest = &rest[count..],
                // The batch exceeds the cluster's maximum entry size, so retry with half as many
                // pairs.
                Err(Error::EntryTooLarge { .. }) if count > 1 => count /= 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Scheduler {
    /// Sets a service safe point, which keeps the data at `timestamp` readable for the duration
    /// `ttl`. The duration is rounded down to whole seconds, and zero removes the safe point.
    /// Returns false if garbage collection has already passed the timestamp.
    ///
    /// # Errors
    /// Same as [`Self::region`].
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

    /// Asks the scheduler to spread the leaders of these regions across their stores. Does not wait
    /// for the transfers.
    ///
    /// # Errors
    /// Same as [`Self::region`].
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
