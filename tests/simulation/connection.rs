//! A client's connection. Its session runs in a server's process as a client of the router, and ends with that process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::{ApiError, Call, ResponseError};
use levee_protocol::ids::AccountName;
use levee_router::local_client::{LocalClient, LocalUser, Received};
use levee_router::{ClientInfo, MessageRef};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::host::Site;
use crate::node::Process;
use crate::rng::Rng;
use crate::world::World;

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const INBOX_PREFIX: &str = "_INBOX.client.";
pub(crate) const PAYLOAD_BYTES_MAX: usize = 1 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// More than a run ever sends, so that no client is a slow consumer.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// A client of one site. It connects to a random server whenever it has no connection.
pub(crate) struct Client {
    pub(crate) world: Arc<World>,
    site: Site,
    account: AccountName,
    session: Mutex<Option<mpsc::UnboundedSender<Command>>>,
}

/// Yields `None` once its connection has ended, and unsubscribes when it is dropped.
pub(crate) struct Subscription {
    id: u64,
    session: Option<mpsc::UnboundedSender<Command>>,
    messages: mpsc::UnboundedReceiver<Received>,
}

enum Command {
    Publish(Received),
    Deliver(Bytes, Received),
    Request(Received, oneshot::Sender<Received>),
    Subscribe(u64, String, mpsc::UnboundedSender<Received>),
    Unsubscribe(u64),
}

impl Client {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        Self::of(world, Site::East)
    }

    pub(crate) fn of(world: &Arc<World>, site: Site) -> Self {
        Self { world: Arc::clone(world), site, account: AccountName::global(), session: Mutex::default() }
    }

    /// A client of the system account.
    pub(crate) fn system(world: &Arc<World>) -> Self {
        Self::system_of(world, Site::East)
    }

    pub(crate) fn system_of(world: &Arc<World>, site: Site) -> Self {
        Self { account: AccountName::system(), ..Self::of(world, site) }
    }

    pub(crate) fn connect_to(&self, process: &Arc<Process>) {
        let (commands, received) = mpsc::unbounded_channel();
        process.executor.handle.spawn(serve(
            Arc::clone(process),
            self.account.clone(),
            self.inbox(),
            received,
        ));
        *self.session.lock() = Some(commands);
    }

    pub(crate) fn disconnect(&self) {
        self.session.lock().take();
    }

    /// A new subject for replies.
    pub(crate) fn inbox(&self) -> String {
        format!("{INBOX_PREFIX}{}", self.world.next_id())
    }

    pub(crate) fn subscribe(&self, subject: &str) -> Subscription {
        let (id, (sender, messages)) = (self.world.next_id() + 1, mpsc::unbounded_channel());
        self.send(Command::Subscribe(id, subject.to_owned(), sender));
        Subscription { id, session: self.session.lock().clone(), messages }
    }

    /// `headers` are lines that end with CRLF.
    pub(crate) fn publish(&self, subject: impl AsRef<[u8]>, reply: &str, headers: &str, payload: &[u8]) {
        let reply = Bytes::copy_from_slice(reply.as_bytes());
        self.send(Command::Publish(Received { reply, ..message(subject.as_ref(), headers, payload) }));
    }

    /// Passes a message to the subscribers of `to` under its own subject, as a link between servers does.
    pub(crate) fn deliver(&self, to: &[u8], message: Received) {
        self.send(Command::Deliver(Bytes::copy_from_slice(to), message));
    }

    /// Sends a request at once. The result is `None` after a timeout, or if the connection ends.
    pub(crate) fn request(
        &self,
        subject: &[u8],
        headers: &str,
        payload: &[u8],
        timeout: Duration,
    ) -> impl Future<Output = Option<Received>> + use<> {
        let (sender, response) = oneshot::channel();
        self.send(Command::Request(message(subject, headers, payload), sender));
        let response = tokio::time::timeout(timeout, response);
        async { response.await.ok()?.ok() }
    }

    /// Publishes a message with an id until it is acknowledged. `timeout` is that of one attempt.
    pub(crate) async fn store(&self, subject: &str, id: &str, payload: &[u8], timeout: Duration) {
        let headers = format!("Nats-Msg-Id: {id}\r\n");
        loop {
            let ack = self.request(subject.as_bytes(), &headers, payload, timeout).await;
            let ack = ack.map(|ack| String::from_utf8_lossy(&ack.payload).into_owned()).unwrap_or_default();
            if ack.contains("\"seq\"") && !ack.contains("\"error\"") {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Calls the API once. Without a response the error is "not available".
    pub(crate) async fn call<R>(&self, call: &Call<R>) -> Result<R, ApiError> {
        let response = self.request(call.target.subject().as_bytes(), "", &call.body, REQUEST_TIMEOUT).await;
        let result = match response
            .filter(|response| !response.payload.is_empty())
            .map(|response| call.decode(&response.payload))
        {
            Some(Ok(response)) => Ok(response),
            Some(Err(ResponseError::Api(error))) => Err(error),
            Some(Err(ResponseError::Malformed(why))) => {
                panic!("the response to {call:?} is malformed: {why}")
            }
            None => {
                self.disconnect();
                Err(ApiError::not_available())
            }
        };
        let outcome = result.as_ref().map_or_else(ToString::to_string, |_| "ok".to_owned());
        self.world.trace.note(format_args!("{} in the {}: {outcome}", call.target, self.site.name()));
        result
    }

    /// Repeats a call while the service is unavailable.
    pub(crate) async fn insist<R>(&self, call: &Call<R>) -> Result<R, ApiError> {
        loop {
            match self.call(call).await {
                Err(error) if error.code == 503 => {}
                result => return result,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Like `insist`, for a call that must not be refused.
    pub(crate) async fn require<R>(&self, call: &Call<R>) -> Result<R, String> {
        self.insist(call).await.map_err(|error| format!("{} is refused: {error}", call.target))
    }

    /// Repeats a call until it has a response that `is_wanted` accepts.
    pub(crate) async fn poll<R>(&self, call: &Call<R>, is_wanted: impl Fn(&R) -> bool) -> R {
        loop {
            if let Some(response) = self.call(call).await.ok().filter(&is_wanted) {
                return response;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn send(&self, command: Command) {
        if self.session.lock().as_ref().is_none_or(mpsc::UnboundedSender::is_closed) {
            let mut ready = self.world.processes(self.site);
            ready.retain(|process| process.is_ready());
            let mut rng = Rng::new(self.world.seed, &self.inbox());
            rng.choose(ready).inspect(|process| self.connect_to(process));
        }
        if let Some(session) = &*self.session.lock() {
            let _ = session.send(command);
        }
    }
}

impl Subscription {
    /// The next message, unless `timeout` passes first.
    pub(crate) async fn next(&mut self, timeout: Duration) -> Option<Received> {
        tokio::time::timeout(timeout, self.messages.recv()).await.ok()?
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.messages.is_closed()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some(session) = &self.session {
            let _ = session.send(Command::Unsubscribe(self.id));
        }
    }
}

fn message(subject: &[u8], headers: &str, payload: &[u8]) -> Received {
    let header = if headers.is_empty() { Bytes::new() } else { format!("NATS/1.0\r\n{headers}\r\n").into() };
    Received {
        subject: Bytes::copy_from_slice(subject),
        header,
        payload: Bytes::copy_from_slice(payload),
        ..Received::default()
    }
}

/// The server's side of a connection.
async fn serve(
    process: Arc<Process>,
    account: AccountName,
    inbox: String,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    let client = ClientInfo {
        account: account.clone(),
        is_unrestricted: true,
        ..ClientInfo::unnamed(0, process.host.address(1))
    };
    let user = LocalUser { client, domain_prefix: None, max_payload: PAYLOAD_BYTES_MAX };
    let mut client = LocalClient::connect(process.jetstream.server.router(), user, PENDING_BYTES_MAX);
    client.listen(format!("{inbox}.*").as_bytes());
    let (mut requests, mut subscriptions, mut chunk, mut sent) =
        (BTreeMap::new(), BTreeMap::new(), Vec::new(), 0_u64);
    loop {
        tokio::select! {
            count = commands.recv_many(&mut chunk, 64) => if count == 0 { return },
            () = client.arrival() => {}
        }
        for command in chunk.drain(..) {
            match command {
                Command::Publish(message) => stage(&mut client, &message),
                Command::Deliver(to, message) => {
                    process.jetstream.server.router().send_one(&account, &to, parts(&message));
                }
                Command::Request(mut message, response) => {
                    sent += 1;
                    message.reply = format!("{inbox}.{sent}").into();
                    stage(&mut client, &message);
                    requests.insert(message.reply, response);
                }
                Command::Subscribe(id, subject, messages) => {
                    let subscription = client.subscriber().subscribe(&account, subject.as_bytes(), b"", id);
                    subscriptions.insert(Bytes::from(id.to_string()), (subscription, messages));
                }
                Command::Unsubscribe(id) => drop(subscriptions.remove(id.to_string().as_bytes())),
            }
        }
        if client.staged_bytes() > 0
            && let Some(capacity) = client.flush()
        {
            capacity.await;
        }
        for message in client.by_ref() {
            if let Some((_, messages)) = subscriptions.get(&message.sid) {
                let _ = messages.send(message);
            } else if let Some(response) = requests.remove(&message.subject) {
                let _ = response.send(message);
            }
        }
    }
}

fn stage(client: &mut LocalClient, message: &Received) {
    client.publish_with_filter(parts(message)).expect("clients send valid messages");
}

fn parts(Received { subject, reply, header, payload, .. }: &Received) -> MessageRef<'_> {
    MessageRef { subject, reply, header, payload }
}
