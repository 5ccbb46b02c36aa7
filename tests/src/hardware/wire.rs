//! Delays the IP packets between the hosts of a private network. It keeps their order, loses none and has no limit of bandwidth.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;

use super::delay::{Delay, Operation};
use super::kernel::{self, Readiness};
use crate::network::Network;
use crate::tun;

const DEVICE: &str = "wire";
/// More than a packet with segmentation offload.
const PACKET_BYTES_MAX: usize = 1 << 17;

/// Starts the wire, whose thread ends with the process.
pub(super) fn start(network: &Network, delay: Arc<Delay>) -> Result<()> {
    let device = tun::open(DEVICE)?;
    network.divert(DEVICE)?;
    network.open_tcp_windows()?;
    std::thread::Builder::new().name("wire".into()).spawn(move || {
        if let Err(error) = relay(&device, &delay) {
            eprintln!("the emulated network failed: {error}");
        }
    })?;
    Ok(())
}

fn relay(mut device: &File, delay: &Delay) -> io::Result<()> {
    kernel::wake_on_time();
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    // TCP's windows bound it.
    let mut in_flight: VecDeque<(Instant, Operation, Vec<u8>)> = VecDeque::new();
    loop {
        match kernel::wait(device.as_fd(), in_flight.front().map(|(due, ..)| *due))? {
            Readiness::Readable => {
                let (now, length) = (Instant::now(), device.read(&mut buffer)?);
                let operation = delay.begin();
                in_flight.push_back((now + operation.length, operation, buffer[..length].to_vec()));
            }
            Readiness::NotYet => {}
            Readiness::Closed => return Ok(()),
        }
        while in_flight.front().is_some_and(|(due, ..)| *due <= Instant::now())
            && let Some((_, operation, packet)) = in_flight.pop_front()
        {
            delay.end(operation);
            device.write_all(&packet)?;
        }
    }
}
