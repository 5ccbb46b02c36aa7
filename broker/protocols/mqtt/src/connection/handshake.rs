//! From the first byte to CONNACK.

use std::borrow::Cow;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use levee_router::closing::CloseReason;
use levee_runtime::net::tcp::ReadHalf;
use levee_runtime::nuid;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rmqtt_codec::v5;

use super::burst::Burst;
use super::deliver::Queue;
use super::held::Held;
use super::output::Output;
use super::receive::{self, Inbound, RECEIVE_MAX, TOPIC_ALIAS_MAX};
use super::retained::RetainedReads;
use super::{Connection, READ_MIN, close};
use crate::account::Accounts;
use crate::ending::Ending;
use crate::frontend::Client;
use crate::headers::{self, Flags};
use crate::packet::publish::Property;
use crate::packet::{Frame, Version, control, is_text, kind, reason};
use crate::session::journal::Journal;
use crate::session::{Record, Session, Start, Will};
use crate::store::StoreError;
use crate::subscriptions::{Subscription, Subscriptions};
use crate::window::{SavedWindow, Window};
use crate::writes::Writes;

/// The limit on CONNECT, which any unauthenticated peer may send.
const CONNECT_BYTES_MAX: usize = 128 << 10;

/// Accepts a client, or refuses and closes it.
pub(super) async fn accept(
    accounts: &Accounts,
    mut client: Box<Client>,
    reader: &mut ReadHalf,
    input: &mut BytesMut,
) -> Option<Box<Connection>> {
    let mut version = Version::V3;
    let refuse = |client: &mut Client, version, ending: Ending| {
        let mut connack = Vec::new();
        control::put_refusal(&mut connack, version, &ending);
        close(client, &ending, &connack);
    };
    let admitted = async {
        let read = tokio::time::timeout(client.connect_timeout(), read_connect(reader, input, &mut version));
        let (mut connect, is_bridge) =
            read.await.map_err(|_| Ending::silent(CloseReason::AuthenticationTimeout))??;
        let assigned_id = connect.client_id.is_empty().then(|| nuid::generate(22));
        if let Some(id) = &assigned_id {
            connect.client_id = id.as_str().into();
        }
        authenticate(&mut client, &connect).await?;
        let will = connect.last_will.as_ref().map(|will| will_of(&mut client, will)).transpose()?.flatten();
        let membership = accounts.join(&client.info().account, client.info().cid).await?;
        let wanted = Record {
            id: nuid::generate(22),
            client_id: connect.client_id.to_string(),
            server: membership.account.server.clone(),
            connection: client.info().cid,
            expiry_secs: connect.session_expiry_interval_secs,
            has_state: connect.session_expiry_interval_secs > 0,
            will,
            ..Record::default()
        };
        let start = if connect.clean_start { Start::Clean } else { Start::Resume };
        let claimed = Session::claim(&membership.account, &wanted, start).await;
        let session = claimed.map_err(|error| membership.account.refused(error))?;
        membership.set_owner();
        let connack = v5::ConnectAck {
            session_present: session.record.id != wanted.id,
            assigned_client_id: assigned_id.map(Into::into),
            ..capabilities(&client)
        };
        Ok::<_, Ending>((connect, is_bridge, connack, membership, session))
    };
    let (connect, is_bridge, connack, membership, session) = match admitted.await {
        Ok(admitted) => admitted,
        Err(ending) => {
            refuse(&mut client, version, ending);
            return None;
        }
    };
    client.declare_ping_interval(Duration::from_secs(connect.keep_alive.into()));
    let capacity =
        connect.receive_max.map_or(u16::MAX, NonZeroU16::get).min(client.settings().max_ack_pending);
    let mut connection = Box::new(Connection {
        account: Arc::clone(&membership.account),
        silence_max: (connect.keep_alive > 0)
            .then(|| Duration::from_millis(1500) * u32::from(connect.keep_alive)),
        subscriptions: Subscriptions::default(),
        inbound: Inbound::default(),
        burst: Burst::default(),
        held: Held::new(),
        writes: Writes::new(),
        feed: None,
        retained: RetainedReads::default(),
        queue: Queue::default(),
        window: Window::new(&SavedWindow::default(), capacity),
        output: Output::new(version, connect.max_packet_size.map_or(usize::MAX, |max| max.get() as usize)),
        client,
        membership,
        session,
        version,
        is_bridge,
    });
    let is_resumed = connack.session_present;
    control::put_connack(connection.output.ready(), version, connack);
    if is_resumed && let Err(error) = connection.resume(capacity).await {
        refuse(&mut connection.client, version, connection.account.refused(error));
        connection.session.record.will = None;
        connection.leave().await;
        return None;
    }
    connection.account.connect_failure.clear();
    Some(connection)
}

/// Reads the first packet, and whether it is from a bridge. `version` is set as soon as it is known, for the form of a refusal.
async fn read_connect(
    reader: &mut ReadHalf,
    input: &mut BytesMut,
    version: &mut Version,
) -> Result<(Box<v5::Connect>, bool), Ending> {
    loop {
        if input.first().is_some_and(|first| *first != kind::CONNECT) {
            return Err(Ending::protocol_error("the first packet is not CONNECT"));
        }
        if let Some(frame) = Frame::first(input, CONNECT_BYTES_MAX)? {
            *version = control::version(frame)?;
            let (connect, len) = (control::decode_connect(frame, *version)?, frame.bytes.len());
            input.advance(len);
            return Ok(connect);
        }
        input.reserve(READ_MIN);
        if !matches!(reader.read(input).await, Ok(1..)) {
            return Err(Ending::silent(CloseReason::ClientClosed));
        }
    }
}

async fn authenticate(client: &mut Client, connect: &v5::Connect) -> Result<(), Ending> {
    if connect.auth_method.is_some() {
        return Err(Ending::violation(
            reason::BAD_AUTHENTICATION_METHOD,
            "enhanced authentication is not supported",
        ));
    }
    if !is_text(connect.client_id.as_bytes()) {
        return Err(Ending::violation(reason::CLIENT_ID_INVALID, "the client id has control characters"));
    }
    if connect.username.as_ref().is_some_and(|user| user.is_empty()) {
        return Err(Ending::violation(reason::BAD_USER_NAME_OR_PASSWORD, "the user name is empty"));
    }
    // Configurations and auth callouts have passwords as text. Replacing invalid bytes would make different passwords equal.
    let password = connect.password.as_deref().unwrap_or_default();
    let password = std::str::from_utf8(password)
        .map_or_else(|_| Cow::from(percent_encode(password, NON_ALPHANUMERIC)), Cow::from);
    let user = connect.username.as_deref().unwrap_or_default();
    let outcome = client.authenticate(&connect.client_id, user, &password).await;
    outcome.map_err(|denial| client.site_refusal().map_or_else(|| denial.into(), Ending::moved))
}

/// `None` if the client may not publish it, which is no reason to refuse the client.
fn will_of(client: &mut Client, given: &v5::LastWill) -> Result<Option<Box<Will>>, Ending> {
    receive::check_qos(client, given.qos.value())?;
    let mut will = Will {
        payload: given.message.to_vec(),
        qos: given.qos.value().into(),
        retain: given.retain,
        delay_secs: given.will_delay_interval_sec.unwrap_or(0),
        expiry_secs: given.message_expiry_interval.map(Into::into),
        ..Will::default()
    };
    receive::set_subject(&mut will.subject, given.topic.as_bytes(), client)?;
    if let Some(topic) = &given.response_topic {
        receive::set_subject(&mut will.reply, topic.as_bytes(), client)?;
    }
    let users =
        given.user_properties.iter().map(|(name, value)| Property::User(name.as_bytes(), value.as_bytes()));
    let single = [
        given.is_utf8_payload.map(Property::IsUtf8),
        given.content_type.as_ref().map(|text| Property::ContentType(text.as_bytes())),
        given.correlation_data.as_deref().map(Property::Correlation),
    ];
    users.chain(single.into_iter().flatten()).for_each(|property| property.put(&mut will.properties));
    Property::validate(&will.properties)?;
    let mut header = Vec::new();
    headers::set_header(&mut header, &Flags::default(), &will.properties);
    receive::check_size(client, header.len() + will.payload.len())?;
    let is_allowed = receive::may_publish(client, &will.subject, &will.reply);
    Ok(is_allowed.then(|| Box::new(Will { destination: client.destination().to_vec(), ..will })))
}

/// What CONNACK announces to an MQTT 5 client.
fn capabilities(client: &Client) -> v5::ConnectAck {
    let packet_max = client.limits().max_payload.saturating_sub(headers::PLAIN_BYTES).max(1);
    v5::ConnectAck {
        receive_max: RECEIVE_MAX,
        topic_alias_max: TOPIC_ALIAS_MAX,
        max_packet_size: u32::try_from(packet_max).ok(),
        max_qos: if client.settings().reject_qos2_publish {
            v5::QoS::AtLeastOnce
        } else {
            v5::QoS::ExactlyOnce
        },
        ..v5::ConnectAck::default()
    }
}

impl Connection {
    /// Continues a stored session: its exchanges in flight, then its subscriptions.
    async fn resume(&mut self, capacity: u16) -> Result<(), StoreError> {
        let (window, unreleased) = self.session.load_state(&self.account.store).await?;
        self.window = Window::new(&window, capacity);
        self.inbound = Inbound::with_unreleased(unreleased);
        self.send_pubrels(self.window.released());
        self.session.replay_journal(&self.account.store).await?;
        let stored = self.session.record.subscriptions.clone();
        for subscription in stored.into_iter().map(Subscription::upgraded) {
            // The client id may have another user now, or the user other permissions.
            if self.may_subscribe(&subscription) {
                self.add_subscription(subscription);
            }
        }
        self.update_consumers(&self.subscriptions.shared()).await?;
        if self.session.has_journal() {
            self.rewrite_record(Journal::None).await?;
        }
        Ok(())
    }
}
