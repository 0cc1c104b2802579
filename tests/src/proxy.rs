//! A TCP proxy in front of a node, with which a test can break, delay and block connections.
//!
//! Each direction of a connection uses a [`Link`]. Bytes from one side are written to the other
//! side in order, once their delay has elapsed and the link is open. No bytes are lost, because TCP
//! retransmits lost packets. Packet loss is simulated by adding TCP's retransmission timeout to the
//! delay.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Maximum number of bytes in one read. This is the size of a packet on the loopback interface.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks in flight in one direction of a connection. Beyond this, the sender
/// blocks.
const CHUNKS_MAX: usize = 64;
/// TCP's minimum retransmission timeout, which doubles with each loss.
const RETRANSMIT: Duration = Duration::from_millis(200);
/// Maximum number of consecutive losses of one packet.
const LOSSES_MAX: u32 = 4;

/// The delay and packet loss in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Impairment {
    /// Fixed delay of every packet.
    pub delay: Duration,
    /// Maximum random delay that is added.
    pub jitter: Duration,
    /// Fraction of packets that are lost, from 0 to 1.
    pub loss: f64,
}

/// The state of one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct LinkState {
    closed: bool,
    impairment: Impairment,
}

/// A directed link between two endpoints, shared by all connections between them.
#[derive(Debug, Clone, Default)]
pub struct Link(Arc<watch::Sender<LinkState>>);

impl Link {
    /// Blocks or unblocks all traffic on the link. Blocked bytes are delivered later.
    pub fn set_closed(&self, closed: bool) {
        self.0.send_modify(|state| state.closed = closed);
    }

    /// Sets the delay and packet loss for subsequent traffic.
    pub fn set_impairment(&self, impairment: Impairment) {
        self.0.send_modify(|state| state.impairment = impairment);
    }
}

/// A function that modifies the bytes that the node sends.
type Alter = Arc<dyn Fn(&mut [u8]) + Send + Sync>;

/// Forwards connections to one address until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    address: String,
    cut: Arc<watch::Sender<u64>>,
    task: JoinHandle<()>,
}

/// The target of a proxy, and the links that lead to it and back.
#[derive(Clone)]
struct Route {
    to: String,
    forth: Link,
    back: Link,
    alter: Option<Alter>,
}

impl Proxy {
    /// Starts a proxy to `to` on a kernel-assigned loopback port.
    ///
    /// # Panics
    /// If no port is free.
    pub async fn start(to: String) -> Self {
        Self::between(to, Link::default(), Link::default()).await
    }

    /// Like [`Proxy::start`], but uses the link `forth` towards the node and the link `back` from
    /// it.
    ///
    /// # Panics
    /// See [`Proxy::start`].
    pub async fn between(to: String, forth: Link, back: Link) -> Self {
        let alter = None;
        Self::forwarding(Route {
            to,
            forth,
            back,
            alter,
        })
        .await
    }

    /// Like [`Proxy::start`], but applies `alter` to every chunk that the node sends.
    ///
    /// # Panics
    /// See [`Proxy::start`].
    pub async fn altering(to: String, alter: impl Fn(&mut [u8]) + Send + Sync + 'static) -> Self {
        Self::forwarding(Route {
            to,
            forth: Link::default(),
            back: Link::default(),
            alter: Some(Arc::new(alter)),
        })
        .await
    }

    async fn forwarding(route: Route) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("a bound port").to_string();
        let cut = Arc::new(watch::Sender::new(0));
        let cuts = cut.clone();
        let task = tokio::spawn(async move {
            let mut number = 0;
            while let Ok((stream, _)) = listener.accept().await {
                number += 1;
                let (route, mut cuts) = (route.clone(), cuts.subscribe());
                tokio::spawn(async move {
                    tokio::select! {
                        // Ignore the result, because both sides see how the connection ended.
                        _ = forward(stream, route, number) => {}
                        _ = cuts.changed() => {}
                    }
                });
            }
        });
        Self { address, cut, task }
    }

    /// Returns the address on which the proxy listens.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Breaks all open connections. New connections are still accepted.
    pub fn cut(&self) {
        self.cut.send_modify(|count| *count += 1);
    }
}

/// Forwards one connection until either side closes it.
async fn forward(near: TcpStream, route: Route, number: u64) -> std::io::Result<()> {
    let far = TcpStream::connect(&route.to).await?;
    for stream in [&near, &far] {
        stream.set_nodelay(true)?;
    }
    let (near_read, near_write) = near.into_split();
    let (far_read, far_write) = far.into_split();
    let random = |side| ChaCha8Rng::seed_from_u64(2 * number + side);
    tokio::try_join!(
        pump(near_read, far_write, &route.forth, None, random(0)),
        pump(far_read, near_write, &route.back, route.alter, random(1)),
    )?;
    Ok(())
}

/// Copies the bytes of one direction, with the link's delay.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: &Link,
    alter: Option<Alter>,
    mut random: ChaCha8Rng,
) -> std::io::Result<()> {
    let (send, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let read = async move {
        let mut last = Instant::now();
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let length = from.read(&mut chunk).await?;
            if length == 0 {
                return Ok::<(), std::io::Error>(());
            }
            chunk.truncate(length);
            let impairment = link.0.borrow().impairment;
            last = last.max(Instant::now() + transit_time(impairment, &mut random));
            if send.send((last, chunk)).await.is_err() {
                return Ok(());
            }
        }
    };
    let write = async move {
        let mut state = link.0.subscribe();
        while let Some((due, mut chunk)) = in_flight.recv().await {
            tokio::time::sleep_until(due).await;
            // Ignore the result: waiting cannot fail while the link keeps the channel's sender
            // alive.
            let _ = state.wait_for(|state| !state.closed).await;
            if let Some(alter) = &alter {
                alter(&mut chunk);
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write)?;
    Ok(())
}

/// Returns a random transit time for one chunk.
fn transit_time(impairment: Impairment, random: &mut ChaCha8Rng) -> Duration {
    let mut time = impairment.delay + impairment.jitter.mul_f64(random.random::<f64>());
    for losses in 0..LOSSES_MAX {
        if random.random::<f64>() >= impairment.loss {
            break;
        }
        time += RETRANSMIT * 2u32.pow(losses);
    }
    time
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
        self.cut();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an echo server and returns its address.
    async fn echo() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    tokio::io::copy(&mut read, &mut write).await
                });
            }
        });
        address
    }

    async fn exchange(stream: &mut TcpStream, word: &[u8]) -> Vec<u8> {
        stream.write_all(word).await.unwrap();
        let mut response = vec![0; word.len()];
        stream.read_exact(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn proxy_blocks_one_direction_without_losing_data() {
        let (forth, back) = (Link::default(), Link::default());
        let proxy = Proxy::between(echo().await, forth.clone(), back.clone()).await;
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(exchange(&mut stream, b"first").await, b"first");
        for link in [forth, back] {
            link.set_closed(true);
            stream.write_all(b"later").await.unwrap();
            let mut response = [0; 5];
            let held = stream.read_exact(&mut response);
            let held = tokio::time::timeout(Duration::from_millis(200), held).await;
            assert!(held.is_err(), "it passed a closed link");
            link.set_closed(false);
            stream.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"later");
        }
        proxy.cut();
        assert_eq!(stream.read(&mut [0; 1]).await.unwrap_or(0), 0);
    }

    #[tokio::test]
    async fn proxy_delays_and_alters_traffic() {
        let address = echo().await;
        let (forth, back) = (Link::default(), Link::default());
        let proxy = Proxy::between(address.clone(), forth.clone(), back).await;
        forth.set_impairment(Impairment {
            delay: Duration::from_millis(150),
            loss: 0.5,
            ..Impairment::default()
        });
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        let begun = Instant::now();
        assert_eq!(exchange(&mut stream, b"slow").await, b"slow");
        assert!(begun.elapsed() >= Duration::from_millis(150));
        let proxy = Proxy::altering(address, |bytes| bytes.make_ascii_uppercase()).await;
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(exchange(&mut stream, b"small").await, b"SMALL");
    }
}
