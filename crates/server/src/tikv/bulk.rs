//! StrataKV's `Bulk` service, through which backups read and write raw pairs. Its calls are served
//! like TiKV's raw calls, with the same region errors, memory limits and metrics.

use strata_proto::kvrpcpb::Context;
use strata_proto::stratapb::{
    DumpRequest, DumpResponse, LoadRequest, LoadResponse, RawSpace, data_command::Body,
};
use strata_raftstore::{ReadCommand, RegionResponse, RequestBody};

use super::convert;
use super::raw_calls::{RawCall, common, read, write, wrong_response};
use super::refusal::Refusal;

fn known_space(number: i32) -> Result<RawSpace, Refusal> {
    RawSpace::try_from(number)
        .map_err(|_| Refusal::text(format!("key space {number} is not supported")))
}

impl RawCall for DumpRequest {
    common!("dump", DumpResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        read(ReadCommand::Dump {
            space: known_space(self.space)?,
            start: self.start,
            end: self.end,
        })
    }

    fn response(response: RegionResponse) -> Result<DumpResponse, Refusal> {
        match response {
            RegionResponse::Page(page) => Ok(DumpResponse {
                page: Some(page),
                ..Default::default()
            }),
            other => Err(wrong_response(&other)),
        }
    }
}

impl RawCall for LoadRequest {
    common!("load", LoadResponse);

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        let command = self.command.unwrap_or_default();
        known_space(command.space)?;
        write(convert::command(Body::Load(command)))
    }
}
