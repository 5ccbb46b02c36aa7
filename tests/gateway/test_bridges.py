"""MQTT devices and Kafka topics on either side of a bus."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from nats.js.errors import APIError
from support import matrix
from support.harness import TIMEOUT, event, free_port, freeze, take, until
from support.mqtt_clients import PUBACK, V5, Paho, Raw, packet, text
from test_triggers import TRIGGERS, finished, leader_of

MANUAL = Path(__file__).parents[2] / "deploy/docs/build/events.md"


@pytest.fixture
async def node(start):
    mqtt, kafka = free_port(), free_port()
    top = f"mqtt {{ listen: '127.0.0.1:{mqtt}', js_api_timeout: '60s' }}, mappings {{ 'old.*': 'in.$1' }}"
    node = await start(top=top, levee=f"kafka {{ listen: '127.0.0.1:{kafka}' }}")
    node.mqtt, node.kafka = mqtt, kafka
    return node


def is_acknowledged(node, topic, **options):
    device = Raw.connected(node.mqtt, "device")
    device.publish(topic, b"x", **{"qos": 1} | options)
    response = device.read()
    device.close()
    return response is not None


async def test_a_full_stream_withholds_acknowledgments_unless_it_has_opted_out(node):
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    config = {"name": "S", "subjects": ["in.>", "other"], "max_msgs": 1, "discard": "new"}
    await streams.add_stream(**config)
    await streams.publish("other")

    assert not is_acknowledged(node, "in/a")
    assert not is_acknowledged(node, "old/a")
    assert not is_acknowledged(node, "in/a", qos=2)
    assert not is_acknowledged(node, "in/retained", flags=1)
    assert "maximum messages exceeded" in await node.levee("status", expect=3)
    assert is_acknowledged(node, "uncaptured")

    await streams.update_stream(**config, metadata={"levee.confirm_mqtt": "false"})
    await until(lambda: is_acknowledged(node, "in/a"))
    with pytest.raises(APIError, match="true or false"):
        await streams.update_stream(**config, metadata={"levee.confirm_mqtt": "yes"})


async def test_a_device_rolls_up_only_its_own_topic(node):
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    await streams.add_stream(name="S", subjects=["in.>"], allow_rollup_hdrs=True)
    device = Paho(node.mqtt, V5, "device")

    for topic, rollup in [("in/other", "sub"), ("in/a", "sub"), ("in/a", "all"), ("in/a", "sub")]:
        device.publish(topic, "x", UserProperty=[("Nats-Rollup", rollup)])

    state = (await streams.stream_info("S", subjects_filter=">")).state
    assert (state.last_seq, state.subjects) == (3, {"in.other": 1, "in.a": 1})
    device.disconnect()


async def test_a_bus_stores_each_message_once_and_subscribers_get_the_original(node):
    await node.create("/v1/buses/b", {"subject": "in.{type}"})
    client = await node.nats()
    live, answers = await client.subscribe("in.a"), await client.subscribe("answer")
    await client.jetstream(timeout=TIMEOUT).stream_info("BUS_b")
    device = Paho(node.mqtt, V5, "device", expiry=60)

    for topic in ("in/a", "old/a"):
        for qos in (1, 2, 1, 0):
            device.publish(topic, "x", qos)
    device.publish("in/a", "x", ResponseTopic="answer")
    device.disconnect()

    assert json.loads((await answers.next_msg(TIMEOUT)).data) == {"stream": "BUS_b", "seq": 9}
    first = await live.next_msg(TIMEOUT)
    assert (first.reply, first.headers) == ("", {"Nmqtt-Pub": "1"})


async def test_a_bus_keeps_the_order_across_qos_levels_and_may_refuse_qos_0(node):
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    await streams.add_stream(name="S", subjects=["in.>"], max_msg_size=500)
    device = Raw.connected(node.mqtt, "device")
    packets = [packet(0x30 | id % 2 << 1, text(f"in/{id}") + bytes([0, id])) for id in range(6)]
    packets.insert(2, packet(0x30, text("in/large") + bytes(1000)))

    device.socket.sendall(b"".join(packets))

    for id in (1, 3, 5):
        device.expect(PUBACK, id)
    assert [message["subject"] for message in await node.messages("S")] == [f"in.{id}" for id in range(6)]


@pytest.mark.slow
async def test_messages_on_their_way_to_a_dying_leader_reach_the_bus_once(new_node):
    nodes = [new_node(f"n{number}") for number in range(3)]
    for node in nodes:
        node.mqtt = free_port()
        node.configure(nodes, top=f"mqtt {{ listen: '127.0.0.1:{node.mqtt}', js_api_timeout: '60s' }}")
        node.start()
    await asyncio.gather(*(node.ready() for node in nodes))
    await nodes[0].create("/v1/buses/orders")
    leader = await leader_of(nodes, "BUS_orders")
    other = next(node for node in nodes if node is not leader)
    device = Raw.connected(other.mqtt, "device")

    freeze(leader)
    for id in range(1, 21):
        device.publish(f"bus/orders/{id}", b"", 1, id)
    device.ping()
    leader.kill()

    for id in range(1, 21):
        device.expect(PUBACK, id)
    stored = [message["subject"] for message in await other.messages("BUS_orders")]
    assert stored == [f"bus.orders.{id}" for id in range(1, 21)]


async def test_a_trigger_reaches_devices_with_their_qos_also_after_an_absence(node):
    devices = [Paho(node.mqtt, V5, f"device{qos}", expiry=600) for qos in range(3)]
    for qos, device in enumerate(devices):
        device.subscribe("commands/+", qos)
    await node.create("/v1/buses/orders")
    await node.create(TRIGGERS + "t", {"sink": "subject:commands.all"})
    once = {"retry": 0, "onOutage": "deadLetter"}
    await node.create(TRIGGERS + "unheard", {"sink": "subject:nobody", "delivery": once})

    await node.send(event(1, data=1))
    assert [device.next().qos for device in devices] == [0, 1, 2]
    for device in devices:
        device.disconnect()
    await node.send(event(2, data=2))
    await finished(node, "t")

    returned = Paho(node.mqtt, V5, "device1", expiry=600)
    # The first event is repeated if the device left before it sent its PUBACK.
    assert returned.payloads(1) == ["2"] or returned.payloads(1) == ["2"]
    await node.levee("trace", "orders", "2", "--resend", "t")
    assert returned.payloads(1) == ["2"]
    returned.disconnect()
    assert {letter["subject"] for letter in await node.messages("DEAD_orders", 2)} == {"dead.orders.unheard"}


async def test_only_a_bus_with_bindings_reads_the_forms_of_mqtt(node, sink):
    await node.create("/v1/buses/orders")
    bus = {"stream": "BUS_orders", "subject": "bus.orders.{type}"}
    await node.create("/v1/buses/bound", bus | {"bindings": True})
    for name in ("orders", "bound"):
        await node.create(f"/v1/buses/{name}/triggers/t", {"sink": f"{sink.url}/{name}", "order": "key"})
    device = Paho(node.mqtt, V5)

    device.publish("bus/orders/a", "", UserProperty=list(event("binary", note=" 5%20 ").items()))
    device.publish("bus/orders/a", json.dumps(event("json")), ContentType="application/cloudevents+json")
    device.publish("bus/orders/a", "a,b", ContentType="text/csv", UserProperty=[("authorization", "secret")])
    device.disconnect()

    binary, structured, plain = await sink.wait(3, "/bound")
    assert (binary.id, binary.headers["ce-note"], structured.id) == ("binary", "%205%2520%20", "json")
    assert plain.headers["content-type"] == "text/csv" and "ce-authorization" not in plain.headers
    assert {one.headers["ce-type"] for one in await sink.wait(3, "/orders")} == {"io.nats.message"}
    await node.request("PUT", "/v1/buses/bound", bus, expect=409)


def produce(node, partitions, records):
    admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{node.kafka}"})
    admin.create_topics([NewTopic("payments", partitions, 1)])["payments"].result(TIMEOUT)
    matrix.Writer(node.kafka, "payments", "kafka").write((None, *record) for record in records)


async def test_a_bus_below_a_topic_has_its_records(node, sink):
    produce(node, 1, [(None, {f"ce_{name}": value for name, value in event("paid").items()}, "")])

    await node.create("/v1/buses/orders", {"stream": "payments", "subject": "kafka.payments.{type}"})
    await node.create(TRIGGERS + "t", {"sink": sink.url, "from": "all"})

    assert (await sink.wait(1))[0].id == "paid"
    async with node.http.get(node.url + "/v1/buses/orders/events?from=all") as response:
        assert await take(response, 1) == [(1, event("paid"))]


async def test_schemas_check_the_records_on_the_subject_of_a_topic(node):
    produce(node, 1, [])
    bus = {"stream": "payments", "subject": "kafka.payments.{type}", "schema_mode": "strict"}
    writer, records = matrix.Writer(node.kafka, "payments", "kafka"), [(None, None, {}, "x")]

    await node.create("/v1/buses/orders", bus)

    with pytest.raises(AssertionError, match="INVALID_RECORD"):
        writer.write(records)


async def follow_recipe(number, node, sink):
    """Sends the requests of a recipe in the manual, and returns its text."""
    section = MANUAL.read_text().split("\n## Events from MQTT and Kafka\n")[1]
    recipe = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[number]
    bus = re.match(r"BUS=localhost:8080(\S+)", recipe)[1]
    for path, body in re.findall(r"curl -X PUT \$BUS(\S*) -d '(.*)'", recipe):
        await node.create(bus + path, json.loads(body.replace("http://localhost:9000", sink.url)))
    return recipe


async def test_the_recipe_for_mqtt(node, sink):
    recipe = await follow_recipe(0, node, sink)

    assert is_acknowledged(node, re.search(r"mosquitto_pub .*-t (\S+)", recipe)[1])

    [reading] = await sink.wait(1)
    assert [reading.headers[f"ce-{name}"] for name in ("type", "partitionkey")] == [
        "reading",
        "sensors.kitchen",
    ]


async def test_the_recipe_for_kafka(node, sink):
    keys = [f"customer{number}" for number in range(8)]
    produce(node, 3, [(key, {"region": "eu"}, "9.90") for key in [*keys, b"\xff"]])

    await follow_recipe(1, node, sink)

    received = [delivery.headers for delivery in await sink.wait(9)]
    assert {one["ce-partitionkey"] for one in received} == {*keys, "base64:/w=="}
    assert {(one["ce-source"], one["ce-region"]) for one in received} == {("/streams/payments", "eu")}
    assert len({one["ce-id"] for one in received}) == 9
