//! Converts each raw call to a store request, and the store's result to a wire response.
//!
//! Unary calls and `BatchCommands` both use these conversions. The functions are pure, and do not
//! call the store.

use strata_proto::kvrpcpb::*;
use strata_proto::stratapb::DataCommand;
use strata_raftstore::{CommandOutcome, ReadCommand, RegionResponse, RequestBody};

use super::convert;
use super::refusal::{Refusal, refuse};
use crate::rpc::store_call::unexpected;
use crate::trace::FirstKey;

/// A kind of raw call.
pub(crate) trait RawCall: Send + 'static {
    /// The call's name in the metrics.
    const NAME: &'static str;
    /// The call's wire response. Its `Default` value is a successful response with no data.
    type Response: Default + Send + 'static;
    /// Whether the call belongs to the `Clerk` service. Its response reports what a session has
    /// refused as an outcome, and a denial only as text, because no published client reads it.
    const IS_CLERK: bool = false;

    /// Returns the context, which names the target region, peer and epoch.
    fn context(&self) -> Option<&Context>;

    /// Converts the call to a store request. `None` means that there is nothing to execute, and the
    /// default response is returned.
    ///
    /// # Errors
    /// The call is invalid, so retrying it would not help.
    fn into_request_body(self, max_key_bytes: usize) -> Result<Option<RequestBody>, Refusal>;

    /// Converts the store's response to the wire response. For a write, this is called only if the
    /// write has taken effect, or its session has refused it. The default suits a write whose response is empty.
    ///
    /// # Errors
    /// The store's response belongs to another kind of call.
    fn response(response: RegionResponse) -> Result<Self::Response, Refusal> {
        match response {
            RegionResponse::Written(_) => Ok(Self::Response::default()),
            other => Err(wrong_response(&other)),
        }
    }

    /// If the call is one page of a scan, returns the range of the whole scan, if the client has sent it.
    fn whole_range(&self) -> Option<&KeyRange> {
        None
    }

    /// If the store request will have no key, sets the one that the slow log shows instead.
    fn trace_hint(&self, _: &mut FirstKey) {}

    /// Builds a response that carries an error.
    fn error_response(refusal: Refusal) -> Self::Response;
}

/// Implements the name, context and error response of a call. The macro's second form is for
/// responses that have pairs but no error string.
macro_rules! common {
    ($name:literal, $response:ident) => {
        common!(@both $name, $response);

        fn error_response(refusal: Refusal) -> $response {
            let (region_error, error) = refusal.into_fields();
            // Write responses have no other fields, so clippy flags `..Default::default()` as
            // needless.
            #[allow(clippy::needless_update)]
            $response {
                region_error,
                error,
                ..Default::default()
            }
        }
    };
    ($name:literal, $response:ident, $pairs:ident) => {
        common!(@both $name, $response);

        fn error_response(refusal: Refusal) -> $response {
            let (region_error, $pairs) = refusal.into_pairs();
            #[allow(clippy::needless_update)]
            $response {
                region_error,
                $pairs,
                ..Default::default()
            }
        }
    };
    (@both $name:literal, $response:ident) => {
        const NAME: &'static str = $name;
        type Response = $response;

        fn context(&self) -> Option<&Context> {
            self.context.as_ref()
        }
    };
}

pub(crate) use common;

pub(super) fn read(command: ReadCommand) -> Result<Option<RequestBody>, Refusal> {
    Ok(Some(RequestBody::Read(command)))
}

pub(super) fn write(command: DataCommand) -> Result<Option<RequestBody>, Refusal> {
    Ok(Some(RequestBody::Write(vec![command])))
}

/// Returns the error for a response of the wrong kind, which the store should never produce.
pub(crate) fn wrong_response(response: &RegionResponse) -> Refusal {
    // Pass 0 as the store ID. `refuse` uses the ID only for writes with an unknown outcome.
    refuse(unexpected(response), 0)
}

/// Returns the outcome of a write's only command.
pub(super) fn written(response: RegionResponse) -> Result<CommandOutcome, Refusal> {
    match response {
        RegionResponse::Written(mut outcomes) if outcomes.len() == 1 => Ok(outcomes.remove(0)),
        other => Err(wrong_response(&other)),
    }
}

/// Returns the error for an outcome of the wrong kind, which the store should never produce.
pub(super) fn wrong_outcome(outcome: CommandOutcome) -> Refusal {
    wrong_response(&RegionResponse::Written(vec![outcome]))
}

fn pairs(response: RegionResponse) -> Result<Vec<KvPair>, Refusal> {
    match response {
        RegionResponse::Pairs(pairs) => Ok(convert::pairs(pairs)),
        other => Err(wrong_response(&other)),
    }
}

impl RawCall for RawGetRequest {
    common!("raw_get", RawGetResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        read(ReadCommand::Get {
            space,
            key: self.key,
        })
    }

    fn response(response: RegionResponse) -> Result<RawGetResponse, Refusal> {
        match response {
            RegionResponse::Value(value) => Ok(RawGetResponse {
                not_found: value.is_none(),
                value: value.unwrap_or_default(),
                ..Default::default()
            }),
            other => Err(wrong_response(&other)),
        }
    }
}

impl RawCall for RawGetKeyTtlRequest {
    common!("raw_get_key_ttl", RawGetKeyTtlResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        read(ReadCommand::Ttl {
            space,
            key: self.key,
        })
    }

    fn response(response: RegionResponse) -> Result<RawGetKeyTtlResponse, Refusal> {
        match response {
            RegionResponse::Ttl(seconds) => Ok(RawGetKeyTtlResponse {
                not_found: seconds.is_none(),
                ttl: seconds.unwrap_or(0),
                ..Default::default()
            }),
            other => Err(wrong_response(&other)),
        }
    }
}

impl RawCall for RawBatchGetRequest {
    common!("raw_batch_get", RawBatchGetResponse, pairs);

    fn into_request_body(self, max_key_bytes: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        let mut keys = self.keys;
        keys.retain(|key| convert::can_exist(space, key, max_key_bytes));
        read(ReadCommand::BatchGet { space, keys })
    }

    fn response(response: RegionResponse) -> Result<RawBatchGetResponse, Refusal> {
        Ok(RawBatchGetResponse {
            pairs: pairs(response)?,
            ..Default::default()
        })
    }
}

impl RawCall for RawScanRequest {
    common!("raw_scan", RawScanResponse, kvs);

    fn whole_range(&self) -> Option<&KeyRange> {
        self.strata_whole_range.as_deref()
    }

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf).map_err(|refusal| {
            // In API v2, do not report the error in a `KvPair`. The key of such a pair would lack
            // the keyspace prefix, which would crash a Rust client.
            match convert::is_api_v2(self.context()) {
                true => refusal.without_pairs(),
                false => refusal,
            }
        })?;
        if convert::is_inverted(&self.start_key, &self.end_key, self.reverse) {
            return Ok(None);
        }
        read(ReadCommand::Scan {
            space,
            start: self.start_key,
            end: self.end_key,
            limit: self.limit,
            key_only: self.key_only,
            reverse: self.reverse,
            bytes_max: std::num::NonZeroU32::new(self.strata_max_response_bytes),
            with_ttls: self.strata_need_ttl,
            within: None,
        })
    }

    fn response(response: RegionResponse) -> Result<RawScanResponse, Refusal> {
        let (kvs, strata_ttls) = match response {
            RegionResponse::PairsWithTtls(found, ttls) => (convert::pairs(found), ttls),
            other => (pairs(other)?, Vec::new()),
        };
        Ok(RawScanResponse {
            region_error: None,
            kvs,
            strata_ttls,
        })
    }
}

impl RawCall for RawBatchScanRequest {
    common!("raw_batch_scan", RawBatchScanResponse, kvs);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        read(ReadCommand::BatchScan {
            space: convert::space(self.context(), &self.cf)?,
            ranges: convert::scan_ranges(self.ranges, self.reverse),
            each_limit: self.each_limit,
            key_only: self.key_only,
            reverse: self.reverse,
            within: None,
        })
    }

    fn response(response: RegionResponse) -> Result<RawBatchScanResponse, Refusal> {
        Ok(RawBatchScanResponse {
            kvs: pairs(response)?,
            ..Default::default()
        })
    }
}

impl RawCall for RawPutRequest {
    common!("raw_put", RawPutResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        let put = convert::put(self.key, self.value, self.ttl);
        write(convert::write(space, vec![put]))
    }
}

impl RawCall for RawBatchPutRequest {
    common!("raw_batch_put", RawBatchPutResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        let puts = convert::batch_put(self.pairs, &self.ttls, self.ttl)?;
        if puts.is_empty() {
            return Ok(None);
        }
        write(convert::write(space, puts))
    }
}

impl RawCall for RawDeleteRequest {
    common!("raw_delete", RawDeleteResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        write(convert::write(space, vec![convert::delete(self.key)]))
    }
}

impl RawCall for RawBatchDeleteRequest {
    common!("raw_batch_delete", RawBatchDeleteResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        if self.keys.is_empty() {
            return Ok(None);
        }
        let deletes = self.keys.into_iter().map(convert::delete).collect();
        write(convert::write(space, deletes))
    }
}

impl RawCall for RawDeleteRangeRequest {
    common!("raw_delete_range", RawDeleteRangeResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        write(convert::delete_range(space, self.start_key, self.end_key)?)
    }
}

impl RawCall for RawCompareAndSwapRequest {
    common!("raw_compare_and_swap", RawCompareAndSwapResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), &self.cf)?;
        write(convert::compare_and_swap(space, self))
    }

    fn response(response: RegionResponse) -> Result<RawCompareAndSwapResponse, Refusal> {
        match written(response)? {
            CommandOutcome::CompareAndSwap {
                succeeded,
                previous,
            } => Ok(RawCompareAndSwapResponse {
                succeed: succeeded,
                previous_not_exist: previous.is_none(),
                previous_value: previous.unwrap_or_default(),
                ..Default::default()
            }),
            other => Err(wrong_outcome(other)),
        }
    }
}

impl RawCall for RawChecksumRequest {
    common!("raw_checksum", RawChecksumResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let space = convert::space(self.context(), "")?;
        if self.algorithm != ChecksumAlgorithm::Crc64Xor as i32 {
            return Err(Refusal::text(format!(
                "checksum algorithm {} is not supported",
                self.algorithm
            )));
        }
        let ranges = convert::scan_ranges(self.ranges, false);
        read(ReadCommand::Checksum { space, ranges })
    }

    fn response(response: RegionResponse) -> Result<RawChecksumResponse, Refusal> {
        match response {
            RegionResponse::Checksum {
                crc64,
                pairs,
                bytes,
            } => Ok(RawChecksumResponse {
                checksum: crc64,
                total_kvs: pairs,
                total_bytes: bytes,
                ..Default::default()
            }),
            other => Err(wrong_response(&other)),
        }
    }
}
