use std::future::poll_fn;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::testing::{frame, masked};
use super::*;
use crate::net::tcp;
use crate::net::testing::{Half, fill, much, write_all};
use crate::tasks;

const PING: u8 = 0x89;
const PONG: u8 = 0x8A;
const CLOSE: u8 = 0x88;

/// A WebSocket client and the server's halves of its connection.
async fn pair(compression: Compression) -> (Client, ReadHalf, WriteHalf) {
    let listener = tcp::listen("127.0.0.1:0".parse().unwrap()).unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, _) = listener.accept().await;
    let (read, write) = server.into_split();
    let (reader, writer) = split(ByteReader::Plain(read), ByteWriter::Plain(write), compression);
    let (read, write) = stream.into_split();
    (Client { read, write }, reader, writer)
}

struct Client {
    read: OwnedReadHalf,
    write: OwnedWriteHalf,
}

impl Client {
    async fn send(&mut self, first: u8, payload: &[u8]) {
        self.write.write_all(&masked(first, payload)).await.unwrap();
    }

    async fn frame(&mut self) -> (u8, Vec<u8>) {
        frame(&mut self.read).await.expect("a frame")
    }
}

/// Reads `len` bytes of messages. Also returns the other frames between them.
async fn messages(read: &mut OwnedReadHalf, len: usize) -> (Vec<u8>, Vec<(u8, Vec<u8>)>) {
    let (mut all, mut others) = (BytesMut::new(), Vec::new());
    while all.len() < len {
        match frame(read).await.expect("more frames") {
            (BINARY, payload) => all.extend_from_slice(&payload),
            (COMPRESSED_BINARY, payload) => {
                let mut inflater = Inflater::new();
                inflater.inflate(&payload, &mut all).unwrap();
                inflater.finish(&mut all).unwrap();
            }
            other => others.push(other),
        }
    }
    (all.to_vec(), others)
}

impl Half for WriteHalf {
    fn try_write_vectored(&self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write_vectored(buffers)
    }

    async fn writable(&self) -> io::Result<()> {
        self.writable().await
    }
}

async fn read_all(reader: &mut ReadHalf) -> io::Result<Vec<u8>> {
    let mut all = BytesMut::new();
    while reader.read(&mut all).await? > 0 {
        all.reserve(4096);
    }
    Ok(all.to_vec())
}

#[tokio::test]
async fn bulk_data_flows_both_ways_at_once() {
    for compression in [Compression::Off, Compression::On] {
        let (client, mut reader, writer) = pair(compression).await;
        let Client { mut read, mut write } = client;
        let (bytes, mut up) = (much(), BytesMut::new());

        let sending = async {
            let (mut rest, mut sizes) =
                (&bytes[..], [1, 125, 126, 5000, 65_535, 65_536, 1 << 20].into_iter().cycle());
            while !rest.is_empty() {
                let (part, more) = rest.split_at(sizes.next().unwrap().min(rest.len()));
                write.write_all(&masked(BINARY, part)).await.unwrap();
                rest = more;
            }
        };
        let receiving = async {
            while up.len() < bytes.len() {
                up.reserve(100_000);
                assert!(reader.read(&mut up).await.unwrap() > 0);
            }
        };
        let reading = messages(&mut read, bytes.len());
        let ((), (), (down, others), ()) =
            tokio::join!(sending, receiving, reading, write_all(&writer, &bytes));

        assert!(up == bytes && down == bytes && others.is_empty());
    }
}

#[tokio::test]
async fn a_partial_write_is_reported_and_the_rest_is_retried() {
    for compression in [Compression::Off, Compression::On] {
        let (mut client, _reader, writer) = pair(compression).await;
        // Hard to compress, so that the socket is full some time.
        let bytes: Vec<u8> =
            (0..32_u64 << 20).map(|at| (at.wrapping_mul(at ^ 0x9E37_79B9) >> 13) as u8).collect();

        let told = fill(&writer, &bytes);
        assert_eq!(fill(&writer, &bytes[told..]), 0, "nothing has been read");
        let ((all, _), ()) =
            tokio::join!(messages(&mut client.read, bytes.len()), write_all(&writer, &bytes[told..]));

        assert!(all == bytes);
    }
}

#[tokio::test]
async fn a_ping_is_answered_between_frames() {
    let (mut client, mut reader, writer) = pair(Compression::Off).await;
    let bytes = much();
    let told = fill(&writer, &bytes);
    client.send(2, b"PU").await;
    client.send(PING, b"first").await;
    client.send(PING, b"last").await;
    client.send(0x80, b"B").await;

    let mut said = BytesMut::new();
    while said != "PUB" {
        assert!(reader.read(&mut said).await.unwrap() > 0);
    }
    let ((all, others), ()) =
        tokio::join!(messages(&mut client.read, bytes.len()), write_all(&writer, &bytes[told..]));

    assert!(all == bytes);
    assert_eq!(others, [(PONG, b"last".to_vec())]);
}

#[tokio::test]
async fn of_pings_that_come_together_the_last_is_answered() {
    let (mut client, mut reader, _writer) = pair(Compression::Off).await;
    let pings = [masked(PING, b"first"), masked(PING, b"last")].concat();
    client.write.write_all(&pings).await.unwrap();

    // With room for both.
    let mut said = BytesMut::with_capacity(1 << 10);
    let waiting = tasks::spawn("reader", async move { reader.read(&mut said).await.unwrap() });

    assert_eq!(client.frame().await, (PONG, b"last".to_vec()));
    client.send(CLOSE, b"").await;
    assert_eq!(waiting.await.unwrap(), Some(0));
}

#[tokio::test]
async fn a_waiting_reader_flushes_pending_output() {
    let (mut client, mut reader, writer) = pair(Compression::Off).await;
    let told = fill(&writer, &much());
    // Treats the rest as control frames: no writer retries.
    let left = std::mem::take(&mut writer.0.channel.lock().unreported);
    assert!(left > 0);
    client.send(PING, b"there?").await;

    let waiting = tasks::spawn("reader", async move { reader.read(&mut BytesMut::new()).await.unwrap() });
    let reading = async {
        let (all, _) = messages(&mut client.read, told + left).await;
        (all, client.frame().await)
    };
    let (all, answer) =
        tokio::time::timeout(Duration::from_secs(10), reading).await.expect("all of it comes");

    assert_eq!((all.len(), answer), (told + left, (PONG, b"there?".to_vec())));
    client.send(CLOSE, b"").await;
    assert_eq!(waiting.await.unwrap(), Some(0));
}

#[tokio::test]
async fn a_client_may_close_cleanly_or_abruptly() {
    for says_so in [true, false] {
        let (mut client, mut reader, writer) = pair(Compression::Off).await;
        client.send(BINARY, b"last").await;
        if says_so {
            client.send(CLOSE, b"\x03\xE8bye").await;
            client.send(BINARY, b"not heard").await;
        } else {
            // In the middle of a frame.
            client.write.write_all(&masked(BINARY, b"more")[..7]).await.unwrap();
            client.write.shutdown().await.unwrap();
        }

        let expected = if says_so { &b"last"[..] } else { b"lastm" };
        assert_eq!(read_all(&mut reader).await.unwrap(), expected);
        assert_eq!(reader.read(&mut BytesMut::new()).await.unwrap(), 0);

        writer.send_close(1001, "Server Shutdown");
        writer.shutdown();
        let answer = if says_so { &b"\x03\xE8bye"[..] } else { b"\x03\xE9Server Shutdown" };
        assert_eq!(client.frame().await, (CLOSE, answer.to_vec()));
        assert_eq!(frame(&mut client.read).await, None);
    }
}

#[tokio::test]
async fn a_protocol_violation_is_reported_to_the_client() {
    for (compression, frame, refusal) in [
        (Compression::Off, vec![BINARY, 4, b'P', b'I', b'N', b'G'], "mask bit missing"),
        (Compression::On, masked(COMPRESSED_BINARY, b"\xFFPING"), "message can not be decompressed"),
    ] {
        let (mut client, mut reader, writer) = pair(compression).await;
        client.write.write_all(&frame).await.unwrap();

        let refused = read_all(&mut reader).await.unwrap_err();
        writer.send_close(1001, "Read Error");

        assert_eq!((refused.kind(), refused.to_string()), (ErrorKind::InvalidData, refusal.to_owned()));
        let told = [&1002_u16.to_be_bytes()[..], refusal.as_bytes()].concat();
        assert_eq!(client.frame().await, (CLOSE, told));
    }
}

#[tokio::test]
async fn highly_compressed_input_is_inflated_incrementally() {
    const LEN: usize = 64 << 20;
    let (mut client, mut reader, _writer) = pair(Compression::On).await;
    let zeros = vec![0; LEN];
    let message = deflate(&[IoSlice::new(&zeros)]).unwrap().unwrap();
    assert!(message.len() < LEN / 100);
    let sending = tasks::spawn("client", async move {
        client.send(COMPRESSED_BINARY, &message).await;
        client
    });

    let (mut came, mut most) = (0, 0);
    while came < LEN {
        let mut part = BytesMut::with_capacity(4096);
        assert!(reader.read(&mut part).await.unwrap() > 0);
        came += part.len();
        most = most.max(part.len());
    }

    assert_eq!(came, LEN);
    assert!(most < 2 << 20, "{most} at once");
    drop(sending.await);
}

#[tokio::test]
async fn decompression_yields_to_other_tasks() {
    const LEN: usize = 64 << 20;
    let (mut client, mut reader, _writer) = pair(Compression::On).await;
    let zeros = vec![0; LEN];
    client.send(COMPRESSED_BINARY, &deflate(&[IoSlice::new(&zeros)]).unwrap().unwrap()).await;

    let reading = async {
        let mut came = 0;
        while came < LEN {
            let mut part = BytesMut::with_capacity(RECEIVED_MAX);
            assert!(reader.read(&mut part).await.unwrap() > 0);
            came += part.len();
        }
    };
    tokio::pin!(reading);
    let mut turns = 0;
    poll_fn(|context| {
        turns += 1;
        reading.as_mut().poll(context)
    })
    .await;

    assert!(turns > LEN / (16 << 20), "{turns} turns");
}
