//! The MQTT clients: two publishers and a subscriber, which keep their sessions across connections.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use bytes::{Buf as _, Bytes};
use levee_tests::mqtt::{Connection, Outgoing, PUBACK, PUBCOMP, PUBREC, PUBREL, Publish, Qos};
use levee_tests::sites::Side;

use super::Load;
use super::writer::Writer;
use crate::history::{Conflict, Moment, Name};
use crate::route::{MQTT_PORT, Route};

const SUBSCRIBER: &str = "display";
const TOPIC: &str = "meter/reading";
/// How often an idle subscriber checks whether the operator has moved the clients.
const IDLE: Duration = Duration::from_millis(500);

async fn connect(route: &Route, side: Side, stream: Name, client: &str) -> Result<Connection> {
    Connection::open_as(route.any_server(side, MQTT_PORT), client, stream.account).await
}

/// Creates the subscriber's session. It never subscribes again.
pub(crate) async fn subscribe(route: &Route, stream: Name) -> Result<()> {
    let attempt = async |side| connect(route, side, stream, SUBSCRIBER).await?.subscribe(TOPIC).await;
    route.retry("the MQTT subscription", attempt).await.map(drop)
}

pub(super) async fn publish(mut writer: Writer<'_>, qos: Qos) -> Result<()> {
    let route = &writer.load.route;
    let mut open: Option<(Side, Connection)> = None;
    for packet_id in (1..=u16::MAX).cycle() {
        writer.pace().await?;
        let id = writer.next_id();
        let (mut message, mut received) = (Outgoing::new(TOPIC, qos, packet_id, &id), None);
        writer.record_write(&id, TOPIC, id.clone().into());
        let attempt = async |side| {
            let mut connection = match open.take().filter(|(site, _)| *site == side) {
                Some((_, open)) => open,
                None => connect(route, side, writer.stream, &writer.name).await?,
            };
            message.publish(&mut connection).await?;
            let received = *received.get_or_insert_with(|| route.moment(side));
            message.send(&mut connection).await?;
            open = Some((side, connection));
            Ok(received)
        };
        let (completed, received) = route.retry(&format!("publishing {id}"), attempt).await?;
        writer.amend(&id, |write| write.acks = vec![received, completed]);
    }
    Ok(())
}

pub(super) async fn receive(load: &Load, stream: Name) -> Result<()> {
    let (route, mut subscriber) = (&load.route, Subscriber { load, stream, unreleased: BTreeMap::new() });
    let earlier = route.moment(route.active());
    loop {
        let attempt = async |side| Ok((route.active(), connect(route, side, stream, SUBSCRIBER).await?));
        let (later, (active, mut connection)) =
            route.retry("connecting the MQTT subscriber", attempt).await?;
        if !connection.has_session() {
            let what = "the subscriber has no session".to_owned();
            load.history().conflicts.push(Conflict { stream, what, earlier, later });
        }
        while [active, later.site].contains(&route.active()) {
            let Ok(read) = tokio::time::timeout(IDLE, connection.read()).await else { continue };
            let Ok((kind, body)) = read else { break };
            let (kind, packet_id) = subscriber.accept(later.site, kind, body)?;
            if connection.send(kind, &[&packet_id.to_be_bytes()]).await.is_err() {
                break;
            }
        }
    }
}

struct Subscriber<'a> {
    load: &'a Load,
    stream: Name,
    /// By packet id, the QoS 2 messages that have been received and not released.
    unreleased: BTreeMap<u16, (String, Moment)>,
}

impl Subscriber<'_> {
    /// Handles a packet from the server, and returns the kind and packet id of the response.
    fn accept(&mut self, site: Side, kind: u8, mut body: Bytes) -> Result<(u8, u16)> {
        let Self { load, stream, .. } = *self;
        if kind == PUBREL {
            let packet_id = body.try_get_u16()?;
            self.unreleased.remove(&packet_id);
            return Ok((PUBCOMP, packet_id));
        }
        let Publish { qos, id: packet_id, payload: id } = Publish::parse(kind, body)?;
        if qos == 1 {
            load.record_delivery(site, stream, &id, None, id.as_bytes());
            return Ok((PUBACK, packet_id));
        }
        let later = load.route.moment(site);
        match self.unreleased.insert(packet_id, (id.clone(), later)) {
            Some((former, _)) if former == id => return Ok((PUBREC, packet_id)),
            // An ordinary client would take this for a repetition, and drop it.
            Some((former, earlier)) => {
                let what = format!("{id} has the packet id of the unreleased {former}");
                load.history().conflicts.push(Conflict { stream, what, earlier, later });
            }
            None => {}
        }
        load.record_delivery(site, stream, &id, None, id.as_bytes());
        load.record_confirmation(site, &id);
        Ok((PUBREC, packet_id))
    }
}
