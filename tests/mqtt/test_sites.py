"""Two linked sites: sessions continue in the other one, and only one of them serves clients."""

import json
import socket

import pytest
from support.brokers import until
from support.harness import nats_cli
from support.mqtt_clients import (
    CONNACK,
    DISCONNECT,
    DUP,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    V3,
    V5,
    Raw,
    connect,
    text,
)
from support.sites import site

STREAMS = ["$MQTT_messages", "$MQTT_retained", "$MQTT_sessions"]
FROM_EAST, FROM_WEST = (("--from", name, "--all", "--keep-clients", "--yes") for name in ("east", "west"))
USE_ANOTHER_SERVER = 0x9C
PERSISTENT = {"flags": 0}


def api(node, endpoint, body=None):
    return json.loads(nats_cli(node, "request", "--raw", f"$JS.API.{endpoint}", json.dumps(body or {})))


def roles(node):
    return [api(node, f"LEVEE.SITE.INFO.{stream}").get("role") for stream in STREAMS]


def refusal(node, version):
    """The code and the rest of a CONNACK."""
    kind, body = Raw(node.mqtt, connect("probe", version)).read()
    assert kind == CONNACK
    return body[1], body[2:]


def leave(client):
    client.send(DISCONNECT)
    assert client.read() is None


def publish(node, topic, payload, qos=1, flags=0):
    client = Raw.connected(node.mqtt, "publisher")
    client.publish(topic, payload, qos, flags=flags)
    client.expect(PUBACK if qos == 1 else PUBREC, 1)
    if qos == 2:
        client.ack(PUBREL, 1)
        client.expect(PUBCOMP, 1)
    leave(client)


def test_a_protecting_site_creates_no_streams_and_names_the_site_to_use(two_sites):
    east, west = two_sites
    site(west, "protect", *FROM_EAST)

    code, reason = refusal(west, V5)
    assert code == USE_ANOTHER_SERVER and b"connect to site east" in reason
    assert roles(west) == [None] * 3

    publish(east, "lamp", b"on", flags=1)
    until(lambda: roles(west) == ["standby"] * 3)
    code, reason = refusal(west, V5)
    assert code == USE_ANOTHER_SERVER and b"is a standby in this site; connect to site east" in reason
    assert refusal(west, V3) == (3, b"")
    until(lambda: "is a standby in this site; connect to site east" in west.log.read_text())


def test_local_streams_are_replaced_only_once_they_hold_nothing(two_sites):
    east, west = two_sites
    publish(east, "lamp", b"on", flags=1)
    publish(west, "own", b"kept", flags=1)

    assert "MQTT clients have used this site" in site(west, "protect", *FROM_EAST, expect=3)
    assert api(west, "STREAM.INFO.$MQTT_retained")["state"]["messages"] == 1

    publish(west, "own", b"", flags=1)
    until(lambda: roles(west) == ["standby"] * 3)
    site(west, "protect", *FROM_EAST)


def test_exchanges_in_flight_continue_after_a_switchover_and_back(two_sites):
    east, west = two_sites
    meter = Raw.connected(east.mqtt, "meter", **PERSISTENT)
    meter.subscribe("charge", 2)
    publish(east, "charge", b"pay 10", qos=2)
    _, first, _ = meter.message()
    shop = Raw.connected(east.mqtt, "shop", **PERSISTENT)
    shop.publish("charge", b"pay 20", qos=2, id=7)
    shop.expect(PUBREC, 7)
    expiry = b"\x11\0\0\1\0"
    worker = Raw.connected(east.mqtt, "worker", V5, flags=0, properties=expiry)
    worker.subscribe("$share/g/jobs", 1)
    leave(worker)
    publish(east, "jobs", b"job")
    publish(east, "lamp", b"on", flags=1)
    will = b"\0" + text("gone") + text("sensor")
    sensor = Raw.connected(east.mqtt, "sensor", V5, flags=0x0C, properties=expiry, tail=will)
    watcher = Raw.connected(east.mqtt, "watcher", **PERSISTENT)
    watcher.subscribe("gone", 1)
    site(west, "protect", *FROM_EAST)
    for stream in STREAMS:
        config = api(east, f"STREAM.INFO.{stream}")["config"]
        config["metadata"]["levee.sync_site"] = "west"
        assert "error" not in api(east, f"STREAM.UPDATE.{stream}", config)

    site(west, "switchover", *FROM_EAST)

    kind, body = sensor.read()
    assert (kind, body[0]) == (DISCONNECT, USE_ANOTHER_SERVER) and b"site west" in body
    assert meter.read() is None
    assert refusal(east, V5)[0] == USE_ANOTHER_SERVER
    meter = Raw.connected(west.mqtt, "meter", **PERSISTENT)
    assert meter.session_present and meter.message() == (DUP | 4, first, b"pay 10")
    meter.ack(PUBREC, first)
    meter.expect(PUBREL, first)
    meter.ack(PUBCOMP, first)
    shop = Raw.connected(west.mqtt, "shop", **PERSISTENT)
    shop.ack(PUBREL, 7)
    shop.expect(PUBCOMP, 7)
    _, second, payload = meter.message()
    assert payload == b"pay 20"
    assert Raw.connected(west.mqtt, "worker", V5, flags=0, properties=expiry).message()[2] == b"job"
    reader = Raw.connected(west.mqtt, "reader")
    reader.subscribe("lamp", 1)
    assert reader.message()[2] == b"on"
    Raw.connected(west.mqtt, "sensor", V5, flags=0, properties=expiry)
    watcher = Raw.connected(west.mqtt, "watcher", **PERSISTENT)
    assert watcher.message()[2] == b"sensor"
    watcher.ping()
    assert [api(west, f"LEVEE.SITE.INFO.{stream}")["sync_site"] for stream in STREAMS] == ["east"] * 3

    site(east, "switchover", *FROM_WEST)

    meter = Raw.connected(east.mqtt, "meter", **PERSISTENT)
    assert meter.message() == (DUP | 4, second, b"pay 20")
    meter.ping()


@pytest.mark.slow
def test_a_session_with_thousands_of_filters_continues_in_the_other_site(two_sites, paho):
    east, west = two_sites
    hub = paho(east.mqtt, V3, "hub", expiry=1)
    site(west, "protect", *FROM_EAST)
    filters = [f"home/device {number}/+" for number in range(20_000)]
    assert hub.subscribe_all(filters, 1) == [1] * 20_000
    hub.unsubscribe(filters[7])

    site(west, "switchover", *FROM_EAST)

    wanted = ["home/device 0/state", "home/device 19999/state"]
    for topic in ["home/device 7/state", *wanted]:
        publish(west, topic, topic.encode())
    resumed = paho(west.mqtt, V3, "hub", expiry=1)
    assert (resumed.session_present, resumed.payloads(2)) == (True, wanted)


@pytest.mark.parametrize("leave_gap", [False, True])
def test_the_message_after_one_that_a_promotion_has_lost_is_delivered(two_sites, leave_gap):
    east, west = two_sites
    meter = Raw.connected(east.mqtt, "meter", **PERSISTENT)
    meter.subscribe("charge", 2)
    site(west, "protect", *FROM_EAST)
    until(lambda: api(west, "LEVEE.SITE.INFO.$MQTT_messages")["consumers"] == 1)
    # The session gets ahead of the messages, because only their standby stops following.
    west.kill()
    publish(east, "charge", b"lost", qos=2)
    _, lost, _ = meter.message()
    meter.socket.shutdown(socket.SHUT_RDWR)
    assert "error" not in api(east, "STREAM.DELETE.$MQTT_messages", {})
    west.start()
    west.ready()
    saved = api(east, "LEVEE.SITE.INFO.$MQTT_sessions")["last_seq"]
    until(lambda: api(west, "LEVEE.SITE.INFO.$MQTT_sessions").get("last_seq", 0) >= saved)
    east.kill()
    for stream in STREAMS:
        request = {"from": "east", "leave_gap": leave_gap}
        assert "error" not in api(west, f"LEVEE.SITE.PROMOTE.{stream}", request)

    publish(west, "charge", b"new", qos=2)

    meter = Raw.connected(west.mqtt, "meter", **PERSISTENT)
    meter.expect(PUBREL, lost)
    _, id, payload = meter.message()
    assert payload == b"new" and id != lost
