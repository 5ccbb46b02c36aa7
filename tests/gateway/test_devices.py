"""What a bus does with the messages of MQTT devices: refusals, confirmations across accounts, and the rules of `bindings`."""

import json
import random

import pytest
from support.harness import TIMEOUT, basic, event, free_port, until
from support.mqtt_clients import PUBACK, PUBCOMP, PUBREC, PUBREL, V3, V5, Paho, Raw, text

BUS = "/v1/buses/b"
RETAIN = 1
# The flags and properties of a CONNECT whose session lasts for a minute.
PERSISTENT = {"flags": 0, "properties": b"\x11\0\0\0\x3c"}
LARGE = bytes(1000)


async def start_with_mqtt(start, top=""):
    port = free_port()
    node = await start(top=f"mqtt {{ listen: '127.0.0.1:{port}', js_api_timeout: '60s' }}\n{top}")
    node.mqtt = port
    return node


@pytest.fixture
async def node(start):
    return await start_with_mqtt(start)


async def limit(node, stream, login=None, **limits):
    async with await node.nats(**(login or {})) as client:
        streams = client.jetstream(timeout=TIMEOUT)
        await streams.update_stream((await streams.stream_info(stream)).config, **limits)


def exchange(device, topic, payload, qos, id=1, flags=0):
    """Publishes, and returns the reason code of the PUBACK or PUBREC."""
    device.publish(topic, payload, qos, id, flags)
    code = device.expect(PUBACK if qos == 1 else PUBREC, id)
    if qos == 2 and not code:
        device.ack(PUBREL, id)
        assert device.expect(PUBCOMP, id) == b""
    return code


async def subjects(node, stream, headers=None):
    page = await node.get(f"/v1/streams/{stream}/messages", headers)
    return [message["subject"] for message in page["messages"]]


async def refused(node):
    """The subjects and payloads of the refused messages that were kept, with their pieces joined."""
    streams, kept = (await node.nats()).jetstream(timeout=TIMEOUT), []
    for seq in range(1, (await streams.stream_info("$MQTT_refused")).state.last_seq + 1):
        piece = await streams.get_msg("$MQTT_refused", seq)
        offset = int(piece.headers["Levee-Refused-Offset"])
        before = kept.pop()[1] if offset else b""
        assert len(before) == offset
        kept.append((piece.subject.removeprefix("$MQTT.refused."), before + piece.data))
    return kept


async def problems(node, kind):
    async with node.http.get(f"http://127.0.0.1:{node.monitoring}/problemz") as response:
        return [one["cause"] for one in (await response.json())["problems"] if one["kind"] == kind]


@pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])
@pytest.mark.parametrize("version", [V3, V5])
async def test_a_refused_message_ends_alone_and_is_neither_delivered_nor_retained(node, version, session):
    await node.create(BUS, {"subject": "in.{type}"})
    await limit(node, "BUS_b", max_msg_size=500)
    listener, device = Paho(node.mqtt, V5), Raw.connected(node.mqtt, "device", version, **session)
    listener.subscribe("in/#", 1)

    device.publish("in/large", LARGE)
    for qos, flags in [(1, 0), (1, RETAIN), (2, 0), (2, RETAIN)]:
        assert exchange(device, "in/large", LARGE, qos, flags=flags) == (b"\x97" if version == V5 else b"")
        assert exchange(device, "in/small", b"small", qos) == b""

    assert listener.payloads(4) == ["small"] * 4
    assert await subjects(node, "BUS_b") == ["in.small"] * 4
    assert await subjects(node, "$MQTT_retained") == []
    if version == V3:
        assert await refused(node) == [("in.large", LARGE)] * 4
    assert 'levee_mqtt_refused_msgs_total{account="$G"} 5' in await node.metrics()
    [cause] = await problems(node, "mqtt_messages_refused")
    assert all(part in cause for part in ('"device"', "in.large", "exceeds maximum"))
    assert cause in node.log.read_text()
    listener.disconnect()


async def test_acknowledgments_keep_their_order_around_a_refusal(node):
    await node.create(BUS, {"subject": "in.{type}"})
    await limit(node, "BUS_b", max_msg_size=500)
    device = Raw.connected(node.mqtt, "device", V5, **PERSISTENT)
    sent = [("in/a", b"", 2), ("in/a", LARGE, 1), ("out", LARGE, 2), ("in/a", LARGE, 2), ("in/b", b"", 1)]

    for id, (topic, payload, qos) in enumerate(sent, 1):
        device.publish(topic, payload, qos, id)

    codes = [device.expect(PUBACK if qos == 1 else PUBREC, id) for id, (*_, qos) in enumerate(sent, 1)]
    assert codes == [b"", b"\x97", b"", b"\x97", b""]
    assert await subjects(node, "BUS_b") == ["in.a", "in.b"]


async def test_a_qos_2_message_reaches_its_bus_once_after_the_duplicate_window(node):
    await node.create(BUS, {"subject": "in.{type}"})
    await limit(node, "BUS_b", duplicate_window=0.1)
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    device = Raw.connected(node.mqtt, "device", flags=0)
    device.publish("in/a", b"", 2)
    device.expect(PUBREC, 1)
    device.close()

    async def has_forgotten():
        return not (await streams.publish("in.probe", headers={"Nats-Msg-Id": "probe"})).duplicate

    for _ in range(2):
        await until(has_forgotten)
    exchange(Raw.connected(node.mqtt, "device", flags=0), "in/a", b"", 2)

    assert (await subjects(node, "BUS_b")).count("in.a") == 1


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_message_over_max_payload_or_a_limit_of_the_own_streams_ends_alone(start, qos):
    node = await start_with_mqtt(start, "max_payload: 2000")
    old, new = Raw.connected(node.mqtt, "old"), Raw.connected(node.mqtt, "new", V5)
    await limit(node, "$MQTT_messages", max_msg_size=500)

    payloads = [random.Random(size).randbytes(size) for size in (1000, 2100, 100_000)]
    for payload in [*payloads, b"small"]:
        assert exchange(old, "a", payload, qos) == b""
    codes = [exchange(new, "a", bytes(size), qos) for size in (1000, 2100, 1)]

    assert codes == [b"\x97", b"\x97", b""]
    assert await refused(node) == [("a", payload) for payload in payloads]
    assert 'levee_mqtt_refused_msgs_total{account="$G"} 5' in await node.metrics()


async def test_an_acknowledgment_waits_for_a_bus_behind_a_service_import(start):
    top = """no_auth_user: d, accounts {
      D {
        jetstream: enabled, users: [{user: d, password: pw}]
        imports: [{service: {account: B, subject: 'in.>'}, to: 'out.>'}]
      }
      B { jetstream: enabled, users: [{user: b, password: pw}], exports: [{service: 'in.>'}] }
    }"""
    node = await start_with_mqtt(start, top)
    await node.create(BUS, {"subject": "in.{type}"}, basic("b"))
    await limit(node, "BUS_b", {"user": "b", "password": "pw"}, max_msgs=2, discard="new", max_msg_size=500)
    device = Raw.connected(node.mqtt, "device", V5)

    codes = [exchange(device, f"out/{at}", payload, 1) for at, payload in enumerate([b"", LARGE, b""])]
    device.publish("out/full", b"", 1)

    assert codes == [b"", b"\x97", b""] and device.read()[0] != PUBACK
    assert await subjects(node, "BUS_b", basic("b")) == ["in.0", "in.2"]
    assert await problems(node, "mqtt_unconfirmed") == []


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("limits", [{"max_msg_size": 500}, {"max_bytes": 500, "discard": "new"}])
async def test_the_limit_of_an_importer_takes_no_message_from_the_exporter(start, qos, limits):
    top = """no_auth_user: d, accounts {
      D { jetstream: enabled, users: [{user: d, password: pw}], exports: [{stream: 'in.>'}] }
      B { jetstream: enabled, users: [{user: b, password: pw}], imports: [{stream: {account: D, subject: 'in.>'}}] }
    }"""
    node = await start_with_mqtt(start, top)
    await node.create(BUS, {"subject": "in.{type}"}, basic("b"))
    await limit(node, "BUS_b", {"user": "b", "password": "pw"}, **limits)
    await (await node.nats()).jetstream(timeout=TIMEOUT).add_stream(name="OWN", subjects=["in.>"])
    listener, device = Paho(node.mqtt, V5), Raw.connected(node.mqtt, "device", V5)
    listener.subscribe("in/#", 1)

    device.publish("in/a", b"a" * 1000)
    assert exchange(device, "in/b", b"b" * 1000, qos) == b""

    assert sorted(listener.payloads(2)) == ["a" * 1000, "b" * 1000]

    async def are_stored():
        return await subjects(node, "OWN", basic("d")) == ["in.a", "in.b"]

    await until(are_stored)
    assert await subjects(node, "BUS_b", basic("b")) == []
    await until(lambda: problems(node, "mqtt_unconfirmed"))
    listener.disconnect()


async def test_a_bus_behind_a_leaf_link_masks_events_and_is_named_in_the_status(start, new_node):
    port, mqtt, leaf = free_port(), free_port(), new_node("leaf")
    hub = await start(top=f"leafnodes {{ listen: '127.0.0.1:{port}' }}")
    await hub.create(BUS, {"subject": "in.{type}", "bindings": True, "transform": "del(.data.card)"})
    remote = f"leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{port}' }}] }}"
    leaf.configure([leaf], top=f"mqtt {{ listen: '127.0.0.1:{mqtt}' }}, {remote}")
    leaf.start()
    await leaf.ready()
    device, payload = Raw.connected(mqtt, "device"), json.dumps(event(1, data={"card": 4111})).encode()

    async def has_crossed():
        exchange(device, "in/a", payload, 1)
        return await problems(hub, "mqtt_unconfirmed")

    await until(has_crossed)

    assert "bus b gets MQTT messages" in await hub.levee("status")
    [stored] = await hub.messages("BUS_b", 1)
    assert "card" not in json.dumps(stored)


async def test_a_bus_with_bindings_stores_an_event_once_by_any_way(node):
    await node.create(BUS, {"subject": "in.{type}", "bindings": True})
    device = Paho(node.mqtt, V5)

    await node.send(event(1), "b")
    for id, qos in [(1, 1), (2, 0), (2, 1), (2, 2)]:
        device.publish("in/a", json.dumps(event(id)), qos)
    device.publish("in/a", "", UserProperty=list(event(2).items()))
    for _ in range(2):
        device.publish("in/raw", "21.5")
    device.disconnect()

    assert await subjects(node, "BUS_b") == ["in.order.created", "in.a", "in.raw", "in.raw"]
    assert (await node.send(event(2), "b"))["duplicate"]


async def test_the_transform_of_a_bus_with_bindings_masks_drops_and_refuses(node, sink):
    program = 'select(.type != "test") | if .type == "bad" then error("no") else del(.data_base64) | .data = "masked" end'
    await node.create(BUS, {"subject": "in.{type}", "bindings": True, "transform": program})
    await node.create(BUS + "/triggers/t", {"sink": sink.url, "max_in_flight": 1})
    secret = {kind: json.dumps(event(kind, kind, data="4111")).encode() for kind in ("a", "b", "test", "bad")}
    will = b"\0" + text("in/will") + text(secret["b"])
    device = Raw.connected(node.mqtt, "device", V5, flags=6, tail=will)

    device.publish("in/a", secret["a"])
    codes = [exchange(device, "in/a", secret[kind], 1) for kind in ("test", "bad")]
    exchange(device, "in/raw", b"4111", 2)
    device.close()

    received = await sink.wait(3)
    assert codes == [b"", b"\x83"]
    assert [one.headers["ce-type"] for one in received] == ["a", "io.nats.message", "b"]
    assert all(b"masked" in one.body for one in received)
    assert await subjects(node, "BUS_b") == ["in.a", "in.raw", "in.will"]


async def test_a_refused_message_for_a_transform_leaves_a_record_without_its_payload(node):
    await node.create(BUS, {"subject": "in.{type}", "transform": "del(.data.card)"})
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    old, new = Raw.connected(node.mqtt, "old"), Raw.connected(node.mqtt, "new", V5)

    assert exchange(old, "in/a", b"4111111111111111", 1) == b""
    codes = [exchange(new, "in/a", payload, 1) for payload in (b"4111111111111111", b'{"card":4111}')]

    assert codes == [b"\x83", b""]
    assert [message["data"] for message in await node.messages("BUS_b")] == ["{}"]
    assert "transform failed" in node.log.read_text() and "4111111111111111" not in node.log.read_text()

    await limit(node, "BUS_b", max_msg_size=500)
    for size in (1000, 3 << 20):
        assert exchange(old, "in/a", json.dumps({"data": "x" * (size - 12)}).encode(), 1) == b""
    records = await node.messages("$MQTT_refused")
    assert [int(one["headers"]["Levee-Refused-Size"]) for one in records] == [16, 1000, 3 << 20]
    assert (await streams.stream_info("$MQTT_refused")).state.bytes < 1500
