//! Tokio's sockets, split into read and write halves for sessions, with optional TLS and WebSocket.
//!
//! Any task with data to send uses the write half without blocking, so it is a value that is passed around,
//! not a stream behind a lock.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::AsyncReadExt;
pub use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::Instant;

use crate::clock;
use crate::net::refusals::ConnectionLimit;
use crate::net::tls;
use crate::net::websocket::{self, Compression};

/// How many connections the kernel completes before we accept them.
const BACKLOG: i32 = 4096;
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// A listener logs at most one rejected connection in this time.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The time for a handshake that has no configured timeout.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// See [`ReadHalf::discard`].
const DISCARD_MAX: Duration = Duration::from_millis(500);

/// Opens a listener with `SO_REUSEADDR`. `0.0.0.0` and `::` both mean all addresses of this machine, IPv4 and
/// IPv6.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return open(address);
    }
    match open((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
        // The machine may have no IPv6. Any other error recurs with IPv4 and is reported then.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            open((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        opened => opened,
    }
}

fn open(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    let listener = tokio::net::TcpListener::from_std(socket.into())?;
    let descriptors_end = open_files_max() - reserved_descriptors();
    Ok(TcpListener { listener, descriptors_end, rejection_logged: Mutex::default() })
}

fn open_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// How many of the highest file descriptors no client may take.
fn reserved_descriptors() -> u64 {
    (open_files_max() / 8).min(512)
}

/// How many connections of one port may be in their handshake without counting as clients. Three ports and
/// the store's 512 table files fit into the 1024 files that are not for clients.
#[must_use]
pub fn handshakes_max() -> usize {
    (open_files_max() / 16).clamp(8, 128) as usize
}

/// A TCP listener.
#[derive(Debug)]
pub struct TcpListener {
    listener: tokio::net::TcpListener,
    /// A connection with this descriptor or a higher one is closed at once. The kernel assigns the lowest
    /// free descriptor, so the higher ones stay available to the store, however many sockets linger after
    /// their session or handshake has ended.
    descriptors_end: u64,
    rejection_logged: Mutex<Option<Instant>>,
}

impl TcpListener {
    /// Lets this port use half of the reserved descriptors, so that it stays reachable when clients have
    /// taken all others.
    #[must_use]
    pub(crate) fn with_priority(self) -> Self {
        Self { descriptors_end: open_files_max() - reserved_descriptors() / 2, ..self }
    }

    /// Returns the next connection and its remote address. Accept errors are logged and retried. Cancel safe.
    pub async fn accept(&self) -> (TcpStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, remote))
                    if u64::from(stream.as_raw_fd().unsigned_abs()) < self.descriptors_end =>
                {
                    return (stream, canonical(remote));
                }
                Ok(_) => self.report_rejection(),
                Err(error) => {
                    // Usually too many open files: other connections must close first.
                    tracing::error!("accepting a connection to port {} failed: {error}", self.port());
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Where it listens: on `::` for all addresses.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    fn port(&self) -> u16 {
        self.local_addr().map_or(0, |address| address.port())
    }

    fn report_rejection(&self) {
        ConnectionLimit::OpenFiles.count_refusal();
        let (now, mut logged) = (clock::monotonic(), self.rejection_logged.lock());
        if logged.is_none_or(|logged| now >= logged + REJECTION_LOG_INTERVAL) {
            *logged = Some(now);
            tracing::warn!(
                "rejecting connections to port {}: nearly all {} files that this process may open are in use",
                self.port(),
                open_files_max()
            );
        }
    }
}

/// Unmaps IPv4-mapped addresses: a dual-stack listener sees `10.0.0.1` as `::ffff:10.0.0.1`.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, address.port()).into(),
        IpAddr::V6(_) => address,
    }
}

/// Whether an address is certainly local, that is, its own source address. Of several in one subnet only the
/// first is detected. Nothing is sent. Binding is no test, because some systems allow binding non-local
/// addresses.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || source_to(ip).is_some_and(|source| source == ip)
}

/// The source address that this machine would use to reach `ip`.
fn source_to(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Connects to the first address of `target` that accepts within `timeout`. The lookup has only the resolver's own time limit:
/// while the first name server is down, every lookup takes seconds and then succeeds.
pub async fn connect(target: impl tokio::net::ToSocketAddrs, timeout: Duration) -> io::Result<TcpStream> {
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(target).await?.collect();
    let mut failure = io::Error::other("the name has no address");
    for address in addresses {
        match tokio::time::timeout(timeout, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            // A refusal would be taken for the end of the process, which may run at the address that was silent.
            Ok(Err(_)) if failure.kind() == io::ErrorKind::TimedOut => {}
            Ok(Err(error)) => failure = error,
            Err(elapsed) => failure = elapsed.into(),
        }
    }
    Err(failure)
}

/// The addresses by which other machines most likely reach this one: those it would use to reach the
/// internet, of each family; loopback if there is none. Nothing is sent.
#[must_use]
pub fn local_addresses() -> Vec<IpAddr> {
    // Documentation addresses: routed like any other, but unassigned.
    let far: [IpAddr; 2] =
        [Ipv4Addr::new(192, 0, 2, 1).into(), Ipv6Addr::new(0x2001, 0xDB8, 0, 0, 0, 0, 0, 1).into()];
    let found: Vec<IpAddr> =
        far.into_iter().filter_map(source_to).filter(|ip| !ip.is_unspecified()).collect();
    if found.is_empty() { vec![Ipv4Addr::LOCALHOST.into()] } else { found }
}

/// Splits a connection and sets `TCP_NODELAY`, because sessions coalesce writes themselves.
pub fn split(stream: TcpStream) -> io::Result<(ReadHalf, WriteHalf)> {
    stream.set_nodelay(true)?;
    let (read, write) = stream.into_split();
    Ok((ReadHalf(Reader::Bytes(ByteReader::Plain(read))), WriteHalf(Writer::Bytes(ByteWriter::Plain(write)))))
}

/// Adds WebSocket framing to both halves of a connection.
#[must_use]
pub fn upgrade_to_websocket(
    reader: ReadHalf,
    writer: WriteHalf,
    compression: Compression,
) -> (ReadHalf, WriteHalf) {
    with_frames(reader, writer, |reader, writer| websocket::split(reader, writer, compression))
}

/// Like [`upgrade_to_websocket`], for a connection that this server has opened. `received` came after the response to
/// the upgrade.
#[must_use]
pub fn websocket_to_server(reader: ReadHalf, writer: WriteHalf, received: BytesMut) -> (ReadHalf, WriteHalf) {
    with_frames(reader, writer, |reader, writer| websocket::split_as_client(reader, writer, received))
}

fn with_frames(
    reader: ReadHalf,
    writer: WriteHalf,
    split: impl FnOnce(ByteReader, ByteWriter) -> (websocket::ReadHalf, websocket::WriteHalf),
) -> (ReadHalf, WriteHalf) {
    match (reader.0, writer.0) {
        (Reader::Bytes(reader), Writer::Bytes(writer)) => {
            let (reader, writer) = split(reader, writer);
            (ReadHalf(Reader::Frames(Box::new(reader))), WriteHalf(Writer::Frames(writer)))
        }
        // Already framed.
        (reader, writer) => (ReadHalf(reader), WriteHalf(writer)),
    }
}

/// The half that a session reads.
#[derive(Debug)]
pub struct ReadHalf(Reader);

#[derive(Debug)]
enum Reader {
    Bytes(ByteReader),
    Frames(Box<websocket::ReadHalf>),
}

impl From<tls::ReadHalf> for ReadHalf {
    fn from(half: tls::ReadHalf) -> Self {
        Self(Reader::Bytes(ByteReader::Tls(half)))
    }
}

impl ReadHalf {
    /// Reads available bytes into the spare capacity of `into`, or slightly more. Returns 0 at EOF. Cancel
    /// safe.
    pub async fn read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        match &mut self.0 {
            Reader::Bytes(reader) => reader.read(into).await,
            Reader::Frames(half) => half.read(into).await,
        }
    }

    /// Drains incoming bytes for a moment: closing a socket with unread data resets the connection and can
    /// discard what was just sent.
    pub async fn discard(&mut self) {
        let socket = match &self.0 {
            Reader::Bytes(reader) => reader.socket(),
            Reader::Frames(half) => half.socket(),
        };
        let discard = async {
            while socket.readable().await.is_ok() && discard_once(socket) {
                tokio::task::consume_budget().await;
            }
        };
        let _ = tokio::time::timeout(DISCARD_MAX, discard).await;
    }
}

/// The read half of a plaintext or TLS byte stream.
#[derive(Debug)]
pub(crate) enum ByteReader {
    Plain(OwnedReadHalf),
    Tls(tls::ReadHalf),
}

impl ByteReader {
    /// See [`ReadHalf::read`].
    pub(crate) async fn read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        match self {
            Self::Plain(half) => half.read_buf(into).await,
            Self::Tls(half) => half.read(into).await,
        }
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(half) => half.as_ref(),
            Self::Tls(half) => half.socket(),
        }
    }
}

/// Reads once and returns whether the connection is still open.
fn discard_once(socket: &TcpStream) -> bool {
    match socket.try_read(&mut [0; 16 << 10]) {
        Ok(count) => count > 0,
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    }
}

/// The write half of a connection.
#[derive(Debug)]
pub struct WriteHalf(Writer);

#[derive(Debug)]
enum Writer {
    Bytes(ByteWriter),
    Frames(websocket::WriteHalf),
}

impl From<tls::WriteHalf> for WriteHalf {
    fn from(half: tls::WriteHalf) -> Self {
        Self(Writer::Bytes(ByteWriter::Tls(half)))
    }
}

impl WriteHalf {
    /// Writes as much as the socket accepts now; `WouldBlock` if nothing. The next call must start with the
    /// unwritten bytes: TLS or WebSocket may have begun to send them.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Writer::Bytes(writer) => writer.try_write(bytes),
            Writer::Frames(half) => half.try_write_vectored(&[IoSlice::new(bytes)]),
        }
    }

    /// Like [`WriteHalf::try_write`], for several buffers.
    pub fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.0 {
            Writer::Bytes(writer) => writer.try_write_vectored(buffers),
            Writer::Frames(half) => half.try_write_vectored(buffers),
        }
    }

    /// Waits until a write may succeed. Cancel safe.
    pub async fn writable(&self) -> io::Result<()> {
        match &self.0 {
            Writer::Bytes(writer) => writer.writable().await,
            Writer::Frames(half) => half.writable().await,
        }
    }

    /// Writes all of `bytes`, for a handshake that precedes the outbound queue.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.try_write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => bytes = &bytes[count..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.writable().await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends a close frame on a WebSocket connection. Does nothing on others.
    pub fn send_close(&self, status: u16, reason: &str) {
        if let Writer::Frames(half) = &self.0 {
            half.send_close(status, reason);
        }
    }

    /// Shuts down both directions, so the read half sees EOF at once.
    pub fn shutdown(&self) {
        match &self.0 {
            Writer::Bytes(writer) => writer.shutdown(),
            Writer::Frames(half) => half.shutdown(),
        }
    }
}

/// The write half of a plaintext or TLS byte stream. See [`WriteHalf`].
#[derive(Debug)]
pub(crate) enum ByteWriter {
    Plain(OwnedWriteHalf),
    Tls(tls::WriteHalf),
}

impl ByteWriter {
    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(half) => half.try_write(bytes),
            Self::Tls(half) => half.try_write_vectored(&[IoSlice::new(bytes)]),
        }
    }

    pub(crate) fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Plain(half) => half.try_write_vectored(buffers),
            Self::Tls(half) => half.try_write_vectored(buffers),
        }
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Plain(half) => half.writable().await,
            Self::Tls(half) => half.writable().await,
        }
    }

    pub(crate) fn shutdown(&self) {
        match self {
            // It fails only when the connection is gone already.
            Self::Plain(half) => drop(SockRef::from(half.as_ref()).shutdown(Shutdown::Both)),
            Self::Tls(half) => half.shutdown(),
        }
    }
}

/// Fills `parts` with the first `room` bytes of `buffers`, or fewer if `parts` runs out. Returns the number
/// of parts used.
pub(crate) fn take_prefix<'a>(
    buffers: &'a [IoSlice<'_>],
    mut room: usize,
    parts: &mut [IoSlice<'a>],
) -> usize {
    let mut count = 0;
    for (part, buffer) in parts.iter_mut().zip(buffers) {
        let bytes = &buffer[..buffer.len().min(room)];
        *part = IoSlice::new(bytes);
        count += 1;
        room -= bytes.len();
        if room == 0 {
            break;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_own_addresses_are_local_and_others_are_not() {
        assert!(is_local(Ipv4Addr::LOCALHOST.into()));
        assert!(!is_local(Ipv4Addr::new(192, 0, 2, 1).into()));
        assert!(local_addresses().into_iter().all(is_local));
    }

    #[tokio::test]
    async fn a_listener_on_all_addresses_is_reached_by_ipv4_and_ipv6() {
        let (v4, v6): (IpAddr, IpAddr) = (Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into());
        for any in ["0.0.0.0:0", "[::]:0"] {
            let listener = listen(any.parse().unwrap()).unwrap();
            let port = listener.local_addr().unwrap().port();

            // Not every machine has IPv6.
            for ip in [v4, v6].into_iter().filter(|ip| UdpSocket::bind((*ip, 0)).is_ok()) {
                let client = TcpStream::connect((ip, port)).await.unwrap();
                let (_, remote) = listener.accept().await;
                assert_eq!(remote, client.local_addr().unwrap(), "{any}");
            }
            let taken = listen((Ipv4Addr::UNSPECIFIED, port).into()).unwrap_err();
            assert_eq!(taken.kind(), io::ErrorKind::AddrInUse);
        }
    }
}
