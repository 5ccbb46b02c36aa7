//! The requests that nats.go sends for each call. They are prepared in advance, so that an unoptimized build adds little time.

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;
use serde_json::{Value, json};

use crate::blocking::{Client, Message, Writer};
use crate::wait::PATIENCE;

const SMALL_BYTES: usize = 256;
const LARGE_BYTES: usize = 200_000;
const BATCH_MESSAGE_BYTES: usize = 1024;
/// The messages in each write of a batch. A library sends what it has whenever its flusher runs.
const BATCH_WRITES: [usize; 2] = [60, 40];
const OBJECT_BYTES: usize = 10_000;
const KEYS: usize = 20;
/// Stands for a new consumer's name in a prepared request.
const NAME: &str = "{name}";

/// A call of a client library. All but one are made on the leader's server.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Call {
    /// Publishes 256 bytes, and waits for the PubAck.
    Publish,
    /// The same, while earlier publishes are in flight. It is counted together with one whose sync has just begun.
    PacedPublish,
    /// Like `Publish`, to a stream with `levee.fsync=background`.
    BackgroundPublish,
    /// Like `PacedPublish`, to that stream.
    BackgroundPacedPublish,
    /// Overwrites a key of a bucket with that option.
    BackgroundPut,
    /// Gets a key of a bucket.
    Get,
    /// The same, on a follower's server.
    GetOnFollower,
    /// Lists the keys of a bucket, through a consumer that it creates and deletes.
    ListKeys,
    /// Gets an object's description, and then its chunk through such a consumer.
    GetObject,
    /// Updates a stream and a durable consumer with the configurations that they have.
    Redeclare,
    /// Publishes 200 KB, and waits for the PubAck.
    LargePublish,
    /// Publishes 100 messages of 1 KiB, and then waits for their PubAcks.
    BatchPublish,
    /// Creates a stream.
    CreateStream,
}

impl Call {
    /// All calls. Those that leave the most work for the server are the last.
    pub const ALL: [Self; 13] = [
        Self::Publish,
        Self::PacedPublish,
        Self::BackgroundPublish,
        Self::BackgroundPacedPublish,
        Self::BackgroundPut,
        Self::Get,
        Self::GetOnFollower,
        Self::ListKeys,
        Self::GetObject,
        Self::Redeclare,
        Self::BatchPublish,
        Self::LargePublish,
        Self::CreateStream,
    ];

    /// Whether its stream has `levee.fsync=background`.
    #[must_use]
    pub const fn is_background(self) -> bool {
        matches!(self, Self::BackgroundPublish | Self::BackgroundPacedPublish | Self::BackgroundPut)
    }
}

/// A connection that makes calls.
pub struct Caller {
    client: Client,
    inbox: String,
    replicas: usize,
    consumers: u64,
    streams: u64,
    publish: Vec<u8>,
    background_publish: Vec<u8>,
    background_put: Vec<u8>,
    large_publish: Vec<u8>,
    batch: [Vec<u8>; 2],
    update_stream: Vec<u8>,
    update_consumer: Vec<u8>,
    keys: Reader,
    chunks: Reader,
}

impl Caller {
    pub(super) fn connect(address: &str, replicas: usize) -> Result<Self> {
        let mut client = Client::connect_within(address, PATIENCE)?;
        let inbox = format!("_INBOX.{:016x}", rand::rng().next_u64());
        client.write(format!("SUB {inbox} 1\r\n").as_bytes())?;
        client.flush_barrier()?;
        let api = |endpoint: &str, body: &Value| {
            frame(&format!("$JS.API.{endpoint}"), &inbox, body.to_string().as_bytes())
        };
        let (endpoint, consumer) = durable_consumer();
        Ok(Self {
            publish: frame("events", &inbox, &random(SMALL_BYTES)),
            background_publish: frame("metrics", &inbox, &random(SMALL_BYTES)),
            background_put: frame("$KV.CACHE.key", &inbox, &random(SMALL_BYTES)),
            large_publish: frame("events", &inbox, &random(LARGE_BYTES)),
            batch: BATCH_WRITES.map(|count| {
                (0..count).flat_map(|_| frame("events", &inbox, &random(BATCH_MESSAGE_BYTES))).collect()
            }),
            update_stream: api("STREAM.UPDATE.JOBS", &stream("JOBS", &["jobs"], replicas)),
            update_consumer: api(endpoint, &consumer),
            keys: Reader::new(
                "KV_B",
                "$KV.B.>",
                KEYS,
                &json!({ "deliver_policy": "last_per_subject", "headers_only": true }),
            ),
            chunks: Reader::new("OBJ_O", "$O.O.C.id", 1, &json!({ "deliver_policy": "all" })),
            client,
            inbox,
            replicas,
            consumers: 0,
            streams: 0,
        })
    }

    /// Makes a call, and checks its responses.
    ///
    /// # Errors
    /// When the server refuses it, or does not respond.
    pub fn call(&mut self, call: Call) -> Result<()> {
        let done = match call {
            Call::Publish | Call::PacedPublish => request(&mut self.client, &self.publish),
            Call::BackgroundPublish | Call::BackgroundPacedPublish => {
                request(&mut self.client, &self.background_publish)
            }
            Call::BackgroundPut => request(&mut self.client, &self.background_put),
            Call::LargePublish => request(&mut self.client, &self.large_publish),
            Call::BatchPublish => self.publish_batch(|| Ok(())),
            Call::CreateStream => self.create_stream(),
            Call::Get | Call::GetOnFollower => self.get("$JS.API.DIRECT.GET.KV_B.$KV.B.key0"),
            Call::ListKeys => self.read(|caller| &caller.keys),
            Call::GetObject => self
                .get("$JS.API.DIRECT.GET.OBJ_O.$O.O.M.name")
                .and_then(|()| self.read(|caller| &caller.chunks)),
            Call::Redeclare => request(&mut self.client, &self.update_stream)
                .and_then(|()| request(&mut self.client, &self.update_consumer)),
        };
        done.with_context(|| format!("{call:?}"))
    }

    /// A handle with which another thread can send the publish of a paced call, which comes with it.
    #[must_use]
    pub fn publisher(&self, call: Call) -> (Writer, Vec<u8>) {
        let publish = if call.is_background() { &self.background_publish } else { &self.publish };
        (self.client.writer(), publish.clone())
    }

    /// Waits for the next PubAck.
    ///
    /// # Errors
    /// When it is an error, or does not arrive.
    pub fn receive_pub_ack(&mut self) -> Result<()> {
        check_response(&self.client.receive()?)
    }

    pub(super) fn send_publish(&mut self) -> Result<()> {
        self.client.write(&self.publish)
    }

    /// Runs `between` after the first of the batch's two writes.
    pub(super) fn publish_batch(&mut self, between: impl FnOnce() -> Result<()>) -> Result<()> {
        self.client.write(&self.batch[0])?;
        between()?;
        self.client.write(&self.batch[1])?;
        (0..BATCH_WRITES.iter().sum::<usize>()).try_for_each(|_| self.receive_pub_ack())
    }

    fn create_stream(&mut self) -> Result<()> {
        self.streams += 1;
        let name = format!("NEW{}", self.streams);
        let body = stream(&name, &[&name], self.replicas).to_string();
        request(
            &mut self.client,
            &frame(&format!("$JS.API.STREAM.CREATE.{name}"), &self.inbox, body.as_bytes()),
        )
    }

    fn get(&mut self, subject: &str) -> Result<()> {
        self.client.write(&frame(subject, &self.inbox, b""))?;
        let found = self.client.receive()?;
        ensure!(found.payload.len() == SMALL_BYTES, "{}", String::from_utf8_lossy(found.header));
        Ok(())
    }

    /// Creates an ordered consumer, receives its messages, and deletes it.
    fn read(&mut self, reader: fn(&Self) -> &Reader) -> Result<()> {
        self.consumers += 1;
        let name = format!("reader{}", self.consumers);
        let Reader { stream, filter, messages, ref request_body } = *reader(self);
        let subject = format!("$JS.API.CONSUMER.CREATE.{stream}.{name}.{filter}");
        let mut create = format!("SUB _INBOX.{name} {name}\r\n").into_bytes();
        create.extend_from_slice(&frame(&subject, &self.inbox, request_body.join(&name).as_bytes()));
        self.client.write(&create)?;
        // The response may arrive before or after the messages.
        for _ in 0..=messages {
            let message = self.client.receive()?;
            if message.subject == self.inbox.as_bytes() {
                check_response(&message)?;
            } else {
                ensure!(
                    message.reply.starts_with(b"$JS.ACK."),
                    "{}",
                    String::from_utf8_lossy(message.header)
                );
            }
        }
        let mut delete = format!("UNSUB {name}\r\n").into_bytes();
        delete.extend_from_slice(&frame(
            &format!("$JS.API.CONSUMER.DELETE.{stream}.{name}"),
            &self.inbox,
            b"",
        ));
        request(&mut self.client, &delete)
    }
}

/// What an ordered consumer reads.
struct Reader {
    stream: &'static str,
    filter: &'static str,
    messages: usize,
    /// The parts around the consumer's name.
    request_body: Vec<String>,
}

impl Reader {
    fn new(stream: &'static str, filter: &'static str, messages: usize, options: &Value) -> Self {
        const SECOND_NS: u64 = 1_000_000_000;
        let config = json!({
            "name": NAME, "deliver_subject": format!("_INBOX.{NAME}"), "filter_subject": filter, "ack_policy": "none",
            "max_deliver": 1, "flow_control": true, "idle_heartbeat": 5 * SECOND_NS, "num_replicas": 1, "mem_storage": true,
        });
        let body = json!({ "stream_name": stream, "config": merged(config, options) }).to_string();
        Self { stream, filter, messages, request_body: body.split(NAME).map(str::to_owned).collect() }
    }
}

/// The configurations of the streams that the calls use. nats-server keeps `levee.fsync` as plain metadata.
pub(super) fn streams(replicas: usize) -> [Value; 6] {
    let background = json!({ "metadata": { "levee.fsync": "background" } });
    let bucket = json!({ "allow_direct": true, "allow_rollup_hdrs": true, "discard": "new" });
    let keys = json!({ "max_msgs_per_subject": 1, "deny_delete": true });
    [
        stream("EVENTS", &["events"], replicas),
        stream("JOBS", &["jobs"], replicas),
        merged(stream("METRICS", &["metrics"], replicas), &background),
        merged(merged(merged(stream("KV_CACHE", &["$KV.CACHE.>"], replicas), &bucket), &keys), &background),
        merged(merged(stream("KV_B", &["$KV.B.>"], replicas), &bucket), &keys),
        merged(stream("OBJ_O", &["$O.O.C.>", "$O.O.M.>"], replicas), &bucket),
    ]
}

/// The subjects and payloads of the messages that the calls read.
pub(super) fn contents() -> impl Iterator<Item = (String, Vec<u8>)> {
    let object = [("$O.O.C.id", OBJECT_BYTES), ("$O.O.M.name", SMALL_BYTES)];
    let keys = (0..KEYS).map(|key| (format!("$KV.B.key{key}"), random(SMALL_BYTES)));
    keys.chain(object.map(|(subject, bytes)| (subject.to_owned(), random(bytes))))
}

/// The endpoint and the request that create or update the durable consumer.
pub(super) fn durable_consumer() -> (&'static str, Value) {
    let config = json!({ "durable_name": "worker", "ack_policy": "explicit" });
    ("CONSUMER.CREATE.JOBS.worker", json!({ "stream_name": "JOBS", "config": config }))
}

fn stream(name: &str, subjects: &[&str], replicas: usize) -> Value {
    json!({ "name": name, "subjects": subjects, "num_replicas": replicas })
}

fn merged(mut object: Value, more: &Value) -> Value {
    for (key, value) in more.as_object().into_iter().flatten() {
        object[key] = value.clone();
    }
    object
}

fn random(bytes: usize) -> Vec<u8> {
    let mut payload = vec![0; bytes];
    rand::rng().fill_bytes(&mut payload);
    payload
}

fn frame(subject: &str, reply: &str, payload: &[u8]) -> Vec<u8> {
    [format!("PUB {subject} {reply} {}\r\n", payload.len()).as_bytes(), payload, b"\r\n"].concat()
}

fn request(client: &mut Client, frame: &[u8]) -> Result<()> {
    client.write(frame)?;
    check_response(&client.receive()?)
}

fn check_response(response: &Message<'_>) -> Result<()> {
    let text = std::str::from_utf8(response.payload)?;
    ensure!(
        text.starts_with('{') && !text.contains("\"error\""),
        "{}{text}",
        String::from_utf8_lossy(response.header)
    );
    Ok(())
}
