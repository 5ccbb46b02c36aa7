//! The ports of the nodes: the usual ones where they are free.

use std::net::{TcpListener, UdpSocket};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

/// From the default client port to 8080.
const GATEWAY_OFFSET: u16 = 8080 - 4222;
const KAFKA_OFFSET: u16 = 9092 - 4222;
/// From 1883 up to the default client port.
const MQTT_DISTANCE: u16 = 4222 - 1883;
/// Lower ports belong to the system's services, and root could take them.
const UNPRIVILEGED_MIN: u16 = 1024;

/// The TCP ports of one node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Ports {
    pub(super) client: u16,
    pub(super) http: u16,
    pub(super) cluster: u16,
    pub(super) gateway: u16,
    pub(super) kafka: u16,
    pub(super) mqtt: u16,
}

impl Ports {
    /// Consecutive ports from the usual ones, each replaced by a free one if it is taken. All are held until all
    /// are chosen, so that none is chosen twice.
    pub(super) fn choose(first: u16, nodes: u16) -> anyhow::Result<Vec<Self>> {
        let mut held = Vec::new();
        let mut take = |wanted: Option<u16>| -> anyhow::Result<u16> {
            let wanted = wanted.and_then(|port| TcpListener::bind(("127.0.0.1", port)).ok());
            let listener = match wanted {
                Some(listener) => listener,
                None => TcpListener::bind(("127.0.0.1", 0)).context("no free port")?,
            };
            let port = listener.local_addr()?.port();
            held.push(listener);
            Ok(port)
        };
        (0..nodes)
            .map(|at| {
                Ok(Self {
                    client: take(first.checked_add(at))?,
                    http: take(first.checked_add(4000 + at))?,
                    cluster: take(first.checked_add(2000 + at))?,
                    gateway: take(first.checked_add(GATEWAY_OFFSET + at))?,
                    kafka: take(first.checked_add(KAFKA_OFFSET + at))?,
                    mqtt: take(mqtt_port(first, at))?,
                })
            })
            .collect()
    }
}

fn mqtt_port(first_client: u16, at: u16) -> Option<u16> {
    first_client.checked_sub(MQTT_DISTANCE - at).filter(|port| *port >= UNPRIVILEGED_MIN)
}

/// UDP ports for links, chosen in the same way. With the default client port they begin at 7722.
pub(super) fn link_ports(first_client: u16, nodes: u16) -> anyhow::Result<Vec<u16>> {
    let bind = |port| UdpSocket::bind(("127.0.0.1", port));
    let take =
        |at| first_client.checked_add(3500 + at).and_then(|port| bind(port).ok()).map_or_else(|| bind(0), Ok);
    let held = (0..nodes).map(take).collect::<Result<Vec<_>, _>>().context("no free UDP port")?;
    held.iter().map(|socket| Ok(socket.local_addr()?.port())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mqtt_port_follows_the_client_port_but_is_never_privileged() {
        assert_eq!([4222, 3000, 2000].map(|first| mqtt_port(first, 1)), [Some(1884), None, None]);
    }

    #[test]
    fn a_port_that_is_taken_is_replaced_and_none_is_chosen_twice() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let first = taken.local_addr().unwrap().port();

        let ports = Ports::choose(first, 3).unwrap();

        let mut all: Vec<u16> =
            ports.iter().flat_map(|ports| [ports.client, ports.http, ports.cluster]).collect();
        assert!(!all.contains(&first));
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 9);
    }
}
