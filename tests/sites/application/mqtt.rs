//! The MQTT 3.1.1 clients: two publishers and a subscriber, which keep their sessions across connections.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::{Buf as _, Bytes};
use levee_tests::mqtt::{Connection, Outgoing, PUBACK, PUBCOMP, PUBREC, PUBREL, Publish, Qos};
use levee_tests::sites::Side;
use levee_tests::wait::{PATIENCE, wait_until};

use super::ledger::{Ledger, Seen};
use super::{Application, PAUSE};

const SUBSCRIBER: &str = "display";
const TOPIC: &str = "meter/reading";
/// How often an idle subscriber checks whether the operator has moved the clients.
const IDLE: Duration = Duration::from_millis(100);

/// Creates the subscriber's session in east. It never subscribes again.
pub(super) async fn subscribe(application: &Application) -> Result<()> {
    wait_until("the MQTT subscription", PATIENCE, async || {
        let mut connection = Connection::open(application.listeners.mqtt(Side::East), SUBSCRIBER).await?;
        connection.subscribe(TOPIC).await.map(Some)
    })
    .await
}

pub(super) async fn publish(application: &Application, qos: Qos) -> Result<()> {
    let name = format!("qos{}", qos as u8);
    let seen = if qos == Qos::AtLeastOnce { Seen::Qos1Acknowledged } else { Seen::Qos2Acknowledged };
    let mut open: Option<Connection> = None;
    for number in (1..=u16::MAX).take_while(|_| !application.is_stopped.get()) {
        let payload = format!("{name}-{number}");
        let mut message = Outgoing::new(TOPIC, qos, number, &payload);
        let what = format!("{payload} is acknowledged");
        let attempt = async |side| {
            // A connection is kept only while it works.
            let mut connection = match open.take() {
                Some(open) => open,
                None => Connection::open(application.listeners.mqtt(side), &name).await?,
            };
            message.send(&mut connection).await?;
            open = Some(connection);
            Ok(())
        };
        application.route.retry(&what, attempt).await?;
        application.ledger.record(seen, &payload);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Receives messages for ever.
pub(super) async fn receive(Application { route, listeners, ledger, .. }: &Application) -> Result<()> {
    // The packet ids of QoS 2 messages that have been delivered and not released.
    let mut unreleased = BTreeSet::new();
    loop {
        let connect = async |side| Ok((side, Connection::open(listeners.mqtt(side), SUBSCRIBER).await?));
        let (side, mut connection) = route.retry("the MQTT subscriber connects", connect).await?;
        ensure!(connection.has_session(), "{} has lost the subscriber's session", side.name());
        let active = route.active();
        while route.active() == active || route.active() == side {
            let Ok(read) = tokio::time::timeout(IDLE, connection.read()).await else { continue };
            let Ok((kind, body)) = read else { break };
            let (kind, id) = accept(kind, body, &mut unreleased, ledger)?;
            if connection.send(kind, &[&id.to_be_bytes()]).await.is_err() {
                break;
            }
        }
    }
}

/// Handles a packet from the server, and returns the kind and packet id of the response.
fn accept(kind: u8, mut body: Bytes, unreleased: &mut BTreeSet<u16>, ledger: &Ledger) -> Result<(u8, u16)> {
    if kind == PUBREL {
        let id = body.try_get_u16()?;
        unreleased.remove(&id);
        return Ok((PUBCOMP, id));
    }
    let Publish { qos, id, payload } = Publish::parse(kind, body)?;
    match qos {
        1 => {
            ledger.record(Seen::Qos1Delivered, &payload);
            Ok((PUBACK, id))
        }
        2 => {
            if unreleased.insert(id) {
                ledger.record(Seen::Qos2Delivered, &payload);
            }
            Ok((PUBREC, id))
        }
        qos => bail!("{payload} arrived with QoS {qos}"),
    }
}
