//! What `levee dev` prints when all nodes are healthy.

use std::path::Path;

use super::control::NodeStatus;
use super::layout::SITES;
use super::ports::Ports;
use super::{DEFAULT_DIR, log};
use crate::serve::BUILD_CAVEAT;

const ADD_STREAM: &str = "stream add ORDERS --subjects 'orders.>' --replicas 3 --defaults";

pub(super) fn one_cluster(dir: &Path, nodes: &[NodeStatus]) {
    println!("\nThree servers are up, data in {}:\n", dir.display());
    list(dir, nodes);
    let port = nodes.first().map_or(4222, |node| node.ports.client);
    let server = if port == 4222 { String::new() } else { format!("-s nats://127.0.0.1:{port} ") };
    println!("\nTry: nats {server}{ADD_STREAM}");
    println!("     nats {server}server list");
    if let Some(node) = nodes.first() {
        println!("Or:  curl -X PUT http://127.0.0.1:{}/v1/buses/orders", node.ports.gateway);
    }
    println!("Stop: Ctrl-C\n");
}

pub(super) fn two_sites(dir: &Path, nodes: &[NodeStatus]) {
    let shown = dir.display();
    println!(
        "\nTwo linked sites are up, data in {shown} (each server has its levee.conf and levee.pid there):\n"
    );
    list(dir, nodes);
    let [east, west] = SITES.map(|site| {
        let port = nodes.iter().find(|node| node.cluster == site).map_or(0, |node| node.ports.client);
        format!("nats://127.0.0.1:{port}")
    });
    let dir_flag = match dir == Path::new(DEFAULT_DIR) {
        true => String::new(),
        false => format!(" --dir {}", crate::config::steps::path(dir)),
    };
    println!(
        "
Try, in a second terminal in this directory:

  nats -s {east} {ADD_STREAM}
  levee site protect --server {west}
  nats -s {east} pub orders.new hello
  levee site status --server {west}
  levee dev kill east{dir_flag}
  levee site promote --server {west}
  levee dev start east{dir_flag}
  levee site rejoin --server {east}
  levee site switchover --server {east}

Stop: Ctrl-C
"
    );
}

fn list(dir: &Path, nodes: &[NodeStatus]) {
    for node in nodes {
        println!("  {node}");
    }
    if let Some(node) = nodes.first() {
        println!("\nConsole: http://127.0.0.1:{}/console", node.ports.http);
    }
    list_ports("Kafka:", nodes, |ports| ports.kafka);
    list_ports("MQTT:", nodes, |ports| ports.mqtt);
    println!("Logs:    {}", dir.join("*").join(log::FILE_NAME).display());
    if let Some(caveat) = BUILD_CAVEAT {
        println!("\n{caveat}");
    }
}

/// A line for each cluster.
fn list_ports(label: &str, nodes: &[NodeStatus], port: fn(&Ports) -> u16) {
    for cluster in nodes.chunk_by(|one, other| one.cluster == other.cluster) {
        let addresses: Vec<String> =
            cluster.iter().map(|node| format!("127.0.0.1:{}", port(&node.ports))).collect();
        println!("{label:8} {} ({})", addresses.join(","), cluster[0].cluster);
    }
}
