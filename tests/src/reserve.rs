//! Kernel-assigned ports that stay reserved for the duration of a test.
//!
//! A port is reserved by a socket that is bound but does not listen. While the node is down, this
//! prevents other sockets, including outgoing connections, from taking the port. The node can still
//! listen on the port, because its socket and the reserving socket both set `SO_REUSEADDR`.

use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::TcpSocket;

/// A reserved port of 127.0.0.1.
#[derive(Debug)]
pub struct ReservedPort {
    port: u16,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a port that the kernel chooses.
    ///
    /// # Errors
    /// If no port is free.
    pub fn any() -> std::io::Result<Self> {
        Self::bind(0)
    }

    /// Reserves the given port, or a kernel-assigned port if `port` is 0.
    fn bind(port: u16) -> std::io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
        // With this option set earlier, the bind would succeed on another test's reserved port.
        socket.set_reuseaddr(true)?;
        Ok(Self {
            port: socket.local_addr()?.port(),
            _socket: socket,
        })
    }

    /// Returns the port number.
    pub fn number(&self) -> u16 {
        self.port
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

/// Reserves `count` consecutive ports. The kernel chooses the first.
///
/// # Errors
/// If no port is free.
pub fn reserve_consecutive(count: u16) -> std::io::Result<Vec<ReservedPort>> {
    loop {
        let first = ReservedPort::any()?;
        let number = first.number();
        let mut ports = vec![first];
        while ports.len() < usize::from(count) {
            let next = number.checked_add(ports.len() as u16);
            match next.map(ReservedPort::bind) {
                Some(Ok(port)) => ports.push(port),
                _ => break,
            }
        }
        if ports.len() == usize::from(count) {
            return Ok(ports);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_port_can_be_bound_by_successive_listeners() {
        let port = ReservedPort::any().unwrap();
        for _ in 0..2 {
            let listener = std::net::TcpListener::bind(port.address()).unwrap();
            std::net::TcpStream::connect(port.address()).unwrap();
            drop(listener);
        }
    }

    #[test]
    fn reserve_consecutive_returns_adjacent_ports() {
        let ports = reserve_consecutive(5).unwrap();
        for pair in ports.windows(2) {
            assert_eq!(pair[0].number() + 1, pair[1].number());
        }
    }
}
