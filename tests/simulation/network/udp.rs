//! Datagrams, which are delayed, reordered, duplicated and lost.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::{Instant, Sleep};

use super::Network;

const MTU: usize = 1472;

#[derive(Debug)]
pub(super) struct Socket {
    network: Weak<Network>,
    address: SocketAddr,
    /// Datagrams with their senders, by time of arrival.
    inbox: Mutex<VecDeque<(Instant, SocketAddr, Vec<u8>)>>,
    next_arrival: Mutex<Pin<Box<Sleep>>>,
    reader: AtomicWaker,
}

impl Network {
    /// Opens a socket of the current runtime, in place of any earlier one at that address.
    pub(crate) fn bind(self: &Arc<Self>, address: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        let socket = Arc::new(Socket {
            network: Arc::downgrade(self),
            address,
            inbox: Mutex::default(),
            next_arrival: Mutex::new(Box::pin(tokio::time::sleep_until(Instant::now()))),
            reader: AtomicWaker::new(),
        });
        self.0.lock().ports.insert(address, Arc::downgrade(&socket));
        socket
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let network = self.network.upgrade().ok_or(io::ErrorKind::NetworkDown)?;
        if network.is_blocked(self.address.ip(), transmit.destination.ip()) || transmit.contents.len() > MTU {
            return Ok(());
        }
        let mut state = network.0.lock();
        let Some(to) = state.ports.get(&transmit.destination).and_then(Weak::upgrade) else { return Ok(()) };
        let ((low, high), loss) = (state.conditions.link_delay, state.conditions.link_loss);
        let copies = if state.rng.percent(loss) { 0 } else { 1 + u8::from(state.rng.percent(loss)) };
        for _ in 0..copies {
            let (arrival, mut inbox) = (Instant::now() + state.rng.millis(low, high), to.inbox.lock());
            let at = inbox.partition_point(|(other, ..)| *other <= arrival);
            inbox.insert(at, (arrival, self.address, transmit.contents.to_vec()));
        }
        to.reader.wake();
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.reader.register(context.waker());
        let mut inbox = self.inbox.lock();
        let Some((arrival, from, bytes)) = inbox.front() else { return Poll::Pending };
        if *arrival > Instant::now() {
            let mut timer = self.next_arrival.lock();
            timer.as_mut().reset(*arrival);
            ready!(timer.as_mut().poll(context));
        }
        buffers[0][..bytes.len()].copy_from_slice(bytes);
        meta[0] = RecvMeta { addr: *from, len: bytes.len(), stride: bytes.len(), ..RecvMeta::default() };
        inbox.pop_front();
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
