//! Programs that embed a server: the example of the manual, and some with protocols of their own.
#![allow(clippy::unwrap_used)]

#[expect(dead_code, reason = "only its own program calls its `main`")]
mod example;
mod line;
mod streams;

use async_nats::jetstream::{self, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// An MQTT 3.1.1 CONNECT of the client `d`, and a QoS 1 PUBLISH of `hi` to `a/b`.
const MQTT_PUBLISH: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01d\x32\x09\0\x03a/b\0\x01hi";
/// CONNACK and PUBACK.
const MQTT_ACKS: &[u8; 8] = b"\x20\x02\0\0\x40\x02\0\x01";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_serves_mqtt_and_the_console() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("levee.conf");
    let text = format!(
        "listen: 127.0.0.1:-1\nhttp: 127.0.0.1:-1\nserver_name: embedded\njetstream {{ store_dir: {:?} }}\n\
         mqtt {{ listen: 127.0.0.1:-1 }}\nlevee {{ event_gateway {{ listen: 127.0.0.1:-1 }} }}\n",
        dir.path().join("store"),
    );
    std::fs::write(&path, text).unwrap();

    let node = example::start(["-c".to_owned(), path.display().to_string()]).await.unwrap();

    let addresses = node.addresses();
    let streams = jetstream::new(async_nats::connect(addresses.client.to_string()).await.unwrap());
    let settings = stream::Config { name: "S".into(), subjects: vec!["a.>".into()], ..Default::default() };
    streams.create_stream(settings).await.unwrap();
    assert_eq!(streams.publish("a.c", "first".into()).await.unwrap().await.unwrap().sequence, 1);

    let (_, mqtt) = node.protocol_addresses().into_iter().find(|(scheme, _)| *scheme == "mqtt").unwrap();
    let mut device = TcpStream::connect(mqtt.to_string()).await.unwrap();
    device.write_all(MQTT_PUBLISH).await.unwrap();
    let mut acks = [0; 8];
    device.read_exact(&mut acks).await.unwrap();
    assert_eq!(&acks, MQTT_ACKS);

    let mut browser = TcpStream::connect(addresses.http.unwrap().to_string()).await.unwrap();
    browser.write_all(b"GET /console/ HTTP/1.0\r\nHost: localhost\r\n\r\n").await.unwrap();
    let mut page = String::new();
    browser.read_to_string(&mut page).await.unwrap();
    assert!(page.starts_with("HTTP/1.0 200"), "{page}");

    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_starts_a_server_that_stores_messages() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", dir.path().to_str().unwrap()];

    let node = example::start(flags.map(str::to_owned)).await.unwrap();

    let streams = jetstream::new(async_nats::connect(node.addresses().client.to_string()).await.unwrap());
    streams.create_stream("S").await.unwrap();
    assert_eq!(streams.publish("S", "first".into()).await.unwrap().await.unwrap().sequence, 1);
    node.stop().await;
}
