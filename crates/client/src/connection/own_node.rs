//! The connection of a client that runs inside a node, to that node.
//!
//! A node may have no route to the address that it advertises, or find another cluster there, as in a
//! container behind a published port. So its own client does not dial that address, but hands the node
//! one end of a pipe. The pipe carries HTTP/2 as a socket does, so calls are cancelled, limited and
//! checked in the same way.

use std::io;
use strata_net::BufferedSocket;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

/// Maximum number of unread bytes in each direction of a pipe.
const PIPE_BYTES: usize = 256 << 10;

/// The node inside which a client runs.
#[derive(Clone)]
pub struct OwnNode {
    /// The address that the node advertises, as `HOST:PORT`.
    pub address: String,
    /// The node serves each pipe that it receives here.
    pub pipes: mpsc::Sender<DuplexStream>,
}

impl OwnNode {
    pub(super) async fn connect(&self) -> io::Result<BufferedSocket> {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let stopped = |_| io::Error::new(io::ErrorKind::ConnectionRefused, "this node is stopping");
        self.pipes.send(far).await.map_err(stopped)?;
        Ok(BufferedSocket::pipe(near))
    }
}
