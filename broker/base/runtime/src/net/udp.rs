//! UDP sockets and name resolution for the links between sites.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use socket2::{Domain, Protocol, SockRef, Socket, Type};

/// Requested size of both socket buffers. The receive buffer holds what arrives while the reading task waits
/// for a core.
pub const BUFFER_BYTES: usize = 8 << 20;

/// Opens a socket with large buffers. `0.0.0.0` and `::` both mean all addresses of this machine, IPv4 and
/// IPv6.
pub fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    if !address.ip().is_unspecified() {
        return open(address);
    }
    match open((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        // The machine may have no IPv6.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            open((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        opened => opened,
    }
}

/// The size of the receive buffer that the system granted.
pub fn receive_buffer_bytes(socket: &UdpSocket) -> io::Result<usize> {
    SockRef::from(socket).recv_buffer_size()
}

/// The current addresses of `host:port`, IPv4 first.
pub async fn resolve(name: &str) -> io::Result<Vec<SocketAddr>> {
    let mut found: Vec<SocketAddr> = tokio::net::lookup_host(name).await?.collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    Ok(found)
}

fn open(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Linux caps these silently and other systems refuse. Smaller buffers only cost throughput.
    let _ = socket.set_recv_buffer_size(BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(BUFFER_BYTES);
    socket.bind(&address.into())?;
    Ok(socket.into())
}
