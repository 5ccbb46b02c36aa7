//! The handle against a subscriber that plays JetStream. The suites of the frontends use it against the real one.

use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::response::MessageFound;
use levee_protocol::api::{
    ApiError, ConsumerConfig, ConsumerCreateRequest, GetRequest, MessageSelector, PubAck, StoredMessage, call,
};
use levee_protocol::ids::{AccountName, Seq};
use levee_protocol::permission::{Grant, GroupFilter, Permissions};
use levee_protocol::subject::Filter;
use levee_protocol::time::Timestamp;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use levee_router::local_client::{LocalClient, RequestError};
use levee_router::{ClientInfo, MessageRef};

use super::*;

struct Server {
    router: Arc<Router>,
    inbox: LocalClient,
}

/// A handle whose user may neither publish to `secret` nor receive it, and a subscriber of `filter`.
fn start(filter: &str) -> (Streams, Server) {
    let (router, account, mut grant) = (Router::new(), AccountName::global(), Grant::default());
    grant.publish.deny.push(Filter::parse("secret").unwrap());
    grant.subscribe.deny.push(GroupFilter { filter: Filter::parse("secret").unwrap(), queue: None });
    let inbox = LocalClient::subscribe(&router, &account, filter.as_bytes(), 1 << 20);
    let client =
        ClientInfo { permissions: Some(Arc::new(Permissions::new(grant))), ..ClientInfo::internal(account) };
    let user = LocalUser { client, domain_prefix: None, max_payload: 1000 };
    (Streams::start(&router, user, Options::default()), Server { router, inbox })
}

impl Server {
    async fn receive(&mut self) -> Received {
        loop {
            match self.inbox.next() {
                Some(request) => return request,
                None => self.inbox.arrival().await,
            }
        }
    }

    fn respond(&self, request: &Received, header: &[u8], payload: &[u8]) {
        let response = MessageRef { subject: &request.reply, reply: b"", header, payload };
        self.router.send_one(&AccountName::global(), &request.reply, response);
    }

    fn acknowledge(&self, request: &Received, seq: u64) {
        let mut ack = Vec::new();
        PubAck { stream: "S", seq: Seq(seq), ..PubAck::default() }.encode(&mut ack);
        self.respond(request, b"", &ack);
    }
}

fn message(subject: &'static str) -> Message {
    Message { subject: subject.into(), ..Message::default() }
}

const FROM_START: Read<'static> = Read { from: Seq(1), filter: ">", messages_max: 2, bytes_max: 1000 };

#[tokio::test]
async fn appends_are_pipelined_in_order_and_each_has_its_own_outcome() {
    let (streams, mut server) = start("s.*");

    let first = streams.append(message("s.1")).await;
    let batch = streams.append_batch(["s.2", "secret", "other", "s.3"].map(message).into()).await;
    let received = [server.receive().await, server.receive().await, server.receive().await];
    for (at, request) in received.iter().enumerate().rev() {
        server.acknowledge(request, at as u64 + 1);
    }

    assert_eq!(received.map(|request| request.subject), ["s.1", "s.2", "s.3"]);
    assert_eq!(first.await.unwrap().stream(), "S");
    let outcomes: Vec<_> = batch.await.into_iter().map(|outcome| outcome.map(|ack| ack.seq.0)).collect();
    let refused = RequestError::Refused(levee_router::local_client::Refusal::Subject);
    assert_eq!(outcomes, [Ok(2), Err(refused.into()), Err(RequestError::NoResponders.into()), Ok(3)]);
    assert!(streams.append_batch(Vec::new()).await.await.is_empty());
}

#[tokio::test]
async fn no_part_of_an_atomic_batch_is_sent_if_one_is_forbidden() {
    let (streams, mut server) = start("s.*");
    let batch = |subjects: [&'static str; 2]| {
        let draft = |subject: &'static str| Draft {
            subject: subject.into(),
            header: HeaderBuilder::new(),
            payload: "".into(),
        };
        AtomicBatch::new(subjects.into_iter().map(draft)).unwrap()
    };

    let forbidden = streams.append_atomic(batch(["s.0", "secret"])).await.err();
    let pending = streams.append_atomic(batch(["s.1", "s.2"])).await.unwrap();
    let (first, commit) = (server.receive().await, server.receive().await);
    server.acknowledge(&commit, 2);

    assert_eq!(forbidden, Some(Error::Forbidden("secret".to_owned())));
    assert_eq!((&first.subject[..], first.reply.len()), (&b"s.1"[..], 0));
    assert_eq!(HeaderBlock(&commit.header).get_str("Nats-Batch-Commit"), Some("1"));
    assert_eq!(pending.await.unwrap().seq, Seq(2));
}

#[tokio::test]
async fn a_direct_read_returns_stored_headers_and_skips_denied_subjects() {
    let (streams, mut server) = start("$JS.API.DIRECT.GET.S");
    let republished = b"NATS/1.0\r\nNats-Stream: T\r\nNats-Subject: t\r\nNats-Sequence: 99\r\n\r\n";
    let serve = async {
        let request = server.receive().await;
        for (seq, subject, stored) in [(1, "a", &republished[..]), (2, "b", b""), (3, "secret", b"")] {
            let mut header = HeaderBuilder::from_block(stored);
            header.push("Nats-Stream", "S").push("Nats-Subject", subject).push_number("Nats-Sequence", seq);
            header.push("Nats-Time-Stamp", Timestamp(5).to_string());
            server.respond(&request, &header.finish(), b"x");
        }
        server.respond(&request, b"NATS/1.0 204 EOB\r\nNats-Num-Pending: 1\r\n\r\n", b"");
    };

    let request = Read { messages_max: 3, ..FROM_START }.request();
    let (page, ()) = tokio::join!(streams.read_direct("S", &request), serve);

    let Page { records, next } = page.unwrap();
    let records: Vec<_> = records.iter().map(|one| (one.seq.0, &one.subject[..], &one.header[..])).collect();
    assert_eq!(records, [(1, &b"a"[..], &republished[..]), (2, &b"b"[..], &b""[..])]);
    assert_eq!(next, Some(Seq(4)));
}

#[tokio::test]
async fn a_get_returns_a_message_or_none_if_there_is_none() {
    let (streams, mut server) = start("$JS.API.STREAM.MSG.GET.S");
    let serve = async {
        let first = server.receive().await;
        let message = StoredMessage { subject: "a".to_owned(), seq: Seq(7), ..StoredMessage::default() };
        server.respond(&first, b"", &Endpoint::MessageGet.success(&MessageFound { message }));
        let second = server.receive().await;
        server.respond(&second, b"", &Endpoint::MessageGet.failure(&ApiError::no_message_found()));
        [first, second].map(|request| GetRequest::parse(&request.payload, "").unwrap())
    };

    let get = async {
        let found = streams.get("S", MessageSelector::NextAt(Timestamp(5), ">")).await;
        [found, streams.get("S", MessageSelector::Seq(Seq(8))).await]
    };
    let (records, [first, second]) = tokio::join!(get, serve);

    assert_eq!((first.start_time, second.seq), (Some(Timestamp(5)), 8));
    assert_eq!(records.map(|record| record.unwrap().map(|record| record.seq)), [Some(Seq(7)), None]);
}

#[tokio::test]
async fn a_call_may_have_a_filter_in_its_subject() {
    let (streams, mut server) = start("$JS.API.>");
    let config =
        ConsumerConfig { name: "C".to_owned(), filter_subject: "a.*".to_owned(), ..Default::default() };
    let request = ConsumerCreateRequest { stream_name: "S".to_owned(), config, ..Default::default() };
    let create = call::consumer_create_filtered(&request);
    let serve = async {
        let request = server.receive().await;
        server.respond(&request, b"", &Endpoint::ConsumerCreate.failure(&ApiError::stream_not_found()));
        request.subject
    };

    let (created, subject) = tokio::join!(streams.call_if_exists(&create), serve);

    assert_eq!(subject, "$JS.API.CONSUMER.CREATE.S.C.a.*");
    assert_eq!(created, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_response_times_out() {
    let (streams, _server) = start("$JS.API.>");

    assert_eq!(streams.last_seq("S").await, Err(Error::Timeout));
    assert_eq!(streams.read_direct("S", &FROM_START.request()).await, Err(Error::Timeout));
}
