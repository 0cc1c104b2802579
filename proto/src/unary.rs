//! Passes the messages of all unary calls through one codec.
//!
//! tonic's transport code is generic over the codec, so a codec for each pair of messages would
//! compile that code once per RPC. Here, a message is sent as a trait object and received as bytes.
//! That costs one allocation per message, and no copy.

use bytes::Bytes;
use prost::Message;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, StdError};
use tonic::{Request, Response, Status};

use crate::codec::{BoundedCodec, malformed, take_checked};

/// A message of any type.
pub type AnyMessage = Box<dyn Encode>;

/// The part of [`Message`] that sending needs.
pub trait Encode: Send + Sync {
    /// Appends the encoded message.
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows as needed");
    }
}

/// A received message that is within the limits of [`crate::codec`].
pub struct Received(Bytes);

impl Received {
    /// Decodes the message.
    ///
    /// # Errors
    /// It is malformed.
    pub fn decode<M: Message + Default>(self) -> Result<M, Status> {
        M::decode(self.0).map_err(malformed)
    }
}

/// The codec of unary calls.
pub struct UnaryCodec;

impl Codec for UnaryCodec {
    type Encode = AnyMessage;
    type Decode = Received;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UnaryCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(buffer);
        Ok(())
    }
}

impl Decoder for UnaryCodec {
    type Item = Received;
    type Error = Status;

    fn decode(&mut self, arrived: &mut DecodeBuf<'_>) -> Result<Option<Received>, Status> {
        Ok(Some(Received(take_checked(arrived, false)?)))
    }
}

/// Replaces [`Grpc::unary`] in the generated clients.
pub(crate) async fn call<T, Q, R>(
    client: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    _: BoundedCodec<Q, R>,
) -> Result<Response<R>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
    Q: Message + 'static,
    R: Message + Default,
{
    let request = request.map(|message| Box::new(message) as AnyMessage);
    let response = client.unary(request, path, UnaryCodec).await?;
    let (metadata, message, extensions) = response.into_parts();
    Ok(Response::from_parts(
        metadata,
        message.decode()?,
        extensions,
    ))
}
