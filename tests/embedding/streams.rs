//! The handle that frontends use, against a real stream.

use std::sync::{Arc, OnceLock};

use levee_config::frontends::BlockReader;
use levee_config::{Config, Disk, Flags};
use levee_extension::{FrontendParts, Protocol};
use levee_frontend::Frontend;
use levee_jetstream::JetStream;
use levee_node::{Node, Protocols};
use levee_protocol::api::{MessageSelector, StreamConfig, call};
use levee_protocol::ids::{AccountName, Seq};
use levee_router::local_client::LocalUser;
use levee_router::{ClientInfo, Router};
use levee_runtime::tasks;
use levee_stream_handle::{Message, Options, Read, Streams};

/// Takes the router of the node that it is attached to.
struct Probe(Arc<OnceLock<Arc<Router>>>);

impl Protocol for Probe {
    fn key(&self) -> &'static str {
        "levee.probe"
    }

    fn block_reader(&self) -> Option<BlockReader> {
        None
    }

    fn frontend(&self, _parts: FrontendParts) -> Option<Box<dyn Frontend>> {
        None
    }

    fn attach(&self, jetstream: &Arc<JetStream>, _tasks: &tasks::Scope) {
        self.0.get_or_init(|| Arc::clone(jetstream.server.router()));
    }
}

/// The sequences and payloads of all pages of two messages.
async fn read_all(streams: &Streams, stream: &str, from: Seq, filter: &str) -> Vec<(u64, String)> {
    let (mut read, mut all) = (Read { from, filter, messages_max: 2, bytes_max: 1 << 20 }, Vec::new());
    loop {
        let page = streams.read_direct(stream, &read.request()).await.unwrap();
        assert!(page.records.len() <= 2);
        all.extend(
            page.records.iter().map(|record| (record.seq.0, record.payload.escape_ascii().to_string())),
        );
        let Some(next) = page.next else { return all };
        read.from = next;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_read_back_in_pages_with_direct_gets_and_singly_without() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", dir.path().to_str().unwrap()];
    let config = Config::load(Config::default(), &Flags::parse(flags.map(str::to_owned)).unwrap(), &Disk);
    let router = Arc::new(OnceLock::new());
    let protocols = Protocols::default().with(Probe(Arc::clone(&router)));
    let node = Node::start_with_protocols(config.unwrap(), protocols, None).await.unwrap();
    let client = ClientInfo::internal(AccountName::global());
    let user = LocalUser { client, domain_prefix: None, max_payload: 1000 };
    let streams = Streams::start(router.get().unwrap(), user, Options::default());

    for (name, allow_direct) in [("DIRECT", true), ("LEADER", false)] {
        let subjects = vec![format!("{name}.*")];
        let config = StreamConfig { name: name.into(), subjects, allow_direct, ..StreamConfig::default() };
        streams.call(&call::stream_create(&config)).await.unwrap();
        let message = |n: u64| Message {
            subject: format!("{name}.{}", n % 2).into(),
            payload: format!("m{n}").into(),
            ..Message::default()
        };
        let expected = |seqs: &[u64]| -> Vec<_> { seqs.iter().map(|n| (*n, format!("m{n}"))).collect() };

        let acks = streams.append_batch((1..=5).map(message).collect()).await.await;
        assert_eq!(acks.into_iter().map(|ack| ack.unwrap().seq.0).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        streams.store(message(6)).await.unwrap();

        assert_eq!(streams.last_seq(name).await.unwrap(), Seq(6));
        let odd = format!("{name}.1");
        let last_odd = streams.get(name, MessageSelector::Last(&odd)).await.unwrap().unwrap();
        assert_eq!((last_odd.seq, &last_odd.payload[..]), (Seq(5), &b"m5"[..]));
        if allow_direct {
            assert_eq!(read_all(&streams, name, Seq(2), ">").await, expected(&[2, 3, 4, 5, 6]));
            assert_eq!(read_all(&streams, name, Seq(1), &odd).await, expected(&[1, 3, 5]));
            assert_eq!(read_all(&streams, name, Seq(7), ">").await, []);
        }
    }
    let first = Read { from: Seq(1), filter: ">", messages_max: 1, bytes_max: 1 };
    assert!(streams.read_direct("MISSING", &first.request()).await.is_err());
    node.stop().await;
}
