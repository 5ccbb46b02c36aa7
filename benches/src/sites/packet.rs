//! IPv4 packets as a TUN device with segmentation offload passes them.
//!
//! One such packet stands for several segments of at most one MTU. A real network loses segments one by one, so the line
//! cuts the lost ones out and delivers the runs between them.

use std::ops::Range;

/// The size of `struct virtio_net_hdr`, whose fields are in native byte order, and so the offset of the IP header.
const IP: usize = 10;
const GSO_TYPE: usize = 1;
const HEADER_LENGTH: usize = 2;
const GSO_SIZE: usize = 4;

const IP_LENGTH: usize = IP + 2;
const IP_PROTOCOL: usize = IP + 9;
const IP_CHECKSUM: usize = IP + 10;
const IP_ADDRESSES: Range<usize> = IP + 12..IP + 20;
const TCP: u8 = 6;
const TCP_FIN_AND_PSH: u8 = 0x09;

/// Swaps source and destination address, which changes no checksum. Returns false unless the packet is IPv4.
pub(super) fn reflect(packet: &mut [u8]) -> bool {
    let is_ipv4 = packet.len() >= IP_ADDRESSES.end && packet[IP] >> 4 == 4;
    if is_ipv4 {
        packet[IP_ADDRESSES].rotate_left(4);
    }
    is_ipv4
}

/// Asks `is_lost` once for each segment, and passes the others to `deliver` in order, in as few packets as possible.
pub(super) fn surviving(packet: &[u8], mut is_lost: impl FnMut() -> bool, mut deliver: impl FnMut(Vec<u8>)) {
    let segment_bytes = usize::from(u16::from_ne_bytes([packet[GSO_SIZE], packet[GSO_SIZE + 1]]));
    if packet[GSO_TYPE] == 0 || segment_bytes == 0 {
        if !is_lost() {
            deliver(packet.to_vec());
        }
        return;
    }
    let offloaded = Offloaded::new(packet, segment_bytes);
    let mut run_start = offloaded.payload;
    for start in (offloaded.payload..packet.len()).step_by(segment_bytes) {
        if is_lost() {
            if run_start < start {
                deliver(offloaded.part(run_start..start));
            }
            run_start = start + segment_bytes;
        }
    }
    if run_start < packet.len() {
        deliver(offloaded.part(run_start..packet.len()));
    }
}

/// A TCP or UDP packet of several segments, with the offsets of its transport header and its payload.
struct Offloaded<'a> {
    bytes: &'a [u8],
    segment_bytes: usize,
    transport: usize,
    payload: usize,
}

impl<'a> Offloaded<'a> {
    fn new(bytes: &'a [u8], segment_bytes: usize) -> Self {
        let transport = IP + usize::from(bytes[IP] & 0x0f) * 4;
        let header = if bytes[IP_PROTOCOL] == TCP { usize::from(bytes[transport + 12] >> 4) * 4 } else { 8 };
        Self { bytes, segment_bytes, transport, payload: transport + header }
    }

    /// A packet with the same headers and the segments in `range`.
    fn part(&self, range: Range<usize>) -> Vec<u8> {
        let transport = self.transport;
        let mut part = [&self.bytes[..self.payload], &self.bytes[range.clone()]].concat();
        let length = part.len();
        part[HEADER_LENGTH..][..2].copy_from_slice(&((self.payload - IP) as u16).to_ne_bytes());
        if range.len() <= self.segment_bytes {
            part[GSO_TYPE] = 0;
            put(&mut part, GSO_SIZE, 0);
        }

        put(&mut part, IP_LENGTH, (length - IP) as u16);
        put(&mut part, IP_CHECKSUM, 0);
        let checksum = !sum(&part[IP..transport], 0);
        put(&mut part, IP_CHECKSUM, checksum);

        // With checksum offload, the transport's checksum field holds only the sum of the pseudo-header.
        let pseudo = sum(&part[IP_ADDRESSES], u32::from(part[IP_PROTOCOL]) + (length - transport) as u32);
        if part[IP_PROTOCOL] == TCP {
            let field = &mut part[transport + 4..transport + 8];
            let seq = u32::from_be_bytes([field[0], field[1], field[2], field[3]]);
            field.copy_from_slice(&seq.wrapping_add((range.start - self.payload) as u32).to_be_bytes());
            if range.end < self.bytes.len() {
                part[transport + 13] &= !TCP_FIN_AND_PSH;
            }
            put(&mut part, transport + 16, pseudo);
        } else {
            put(&mut part, transport + 4, (length - transport) as u16);
            put(&mut part, transport + 6, pseudo);
        }
        part
    }
}

fn put(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// The ones' complement sum of RFC 1071, over an even number of bytes.
fn sum(bytes: &[u8], initial: u32) -> u16 {
    let mut sum =
        bytes.chunks(2).fold(initial, |sum, word| sum + u32::from(u16::from_be_bytes([word[0], word[1]])));
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    const UDP: u8 = 17;

    /// The payload `aabbccd` in segments of two bytes.
    fn offloaded(protocol: u8, transport_header: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; IP + 20];
        packet[GSO_TYPE] = if protocol == TCP { 1 } else { 5 };
        packet[GSO_SIZE..][..2].copy_from_slice(&2u16.to_ne_bytes());
        (packet[IP], packet[IP_PROTOCOL]) = (0x45, protocol);
        [&packet, transport_header, b"aabbccd"].concat()
    }

    fn without_second_segment(packet: &[u8]) -> Vec<Vec<u8>> {
        let (mut losses, mut parts) = ([false, true, false, false].into_iter(), Vec::new());
        surviving(packet, || losses.next().expect("four segments"), |part| parts.push(part));
        parts
    }

    #[test]
    fn tcp_segments_after_a_loss_keep_their_sequence_numbers() {
        let mut header = [0; 20];
        (header[7], header[12], header[13]) = (100, 5 << 4, TCP_FIN_AND_PSH);

        let parts = without_second_segment(&offloaded(TCP, &header));

        let seen: Vec<_> =
            parts.iter().map(|part| (part[IP + 27], part[IP + 33], &part[IP + 40..])).collect();
        assert_eq!(seen, [(100, 0, &b"aa"[..]), (104, TCP_FIN_AND_PSH, &b"ccd"[..])]);
        assert!(parts.iter().all(|part| sum(&part[IP..IP + 20], 0) == 0xffff), "IP checksums");
    }

    #[test]
    fn udp_datagrams_around_a_loss_get_their_own_lengths() {
        let parts = without_second_segment(&offloaded(UDP, &[0; 8]));

        let seen: Vec<_> =
            parts.iter().map(|part| (part[GSO_TYPE], part[IP + 25], &part[IP + 28..])).collect();
        assert_eq!(seen, [(0, 10, &b"aa"[..]), (5, 11, &b"ccd"[..])]);
    }
}
