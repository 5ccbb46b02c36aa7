"""The transform and the schemas of a bus hold for every way into its stream."""

import json

import pytest
from nats.js.api import ConsumerConfig, RePublish, StreamSource, SubjectTransform
from nats.js.errors import APIError
from support import matrix
from support.harness import TIMEOUT, event, free_port, until
from support.mqtt_clients import DUP, PUBACK, PUBCOMP, PUBREC, PUBREL, V3, V5, Raw
from test_devices import problems

BUS, STREAM, SUBJECT = "/v1/buses/safe", "BUS_safe", "bus.safe.paid"
CARD = "4111111111111111"
# The count shows an event that was transformed twice.
MASK = 'select(.type != "debug") | del(.data.card) | .data.passes += 1'
NEEDS_CARD = {"schema": {"type": "object", "required": ["card"]}}


def data(via):
    return json.dumps({"via": via, "card": CARD}).encode()


def headers(id, type="paid", prefix="ce-"):
    return {prefix + name: value for name, value in event(id, type).items()}


def structured(via):
    return event(via, "paid", data=json.loads(data(via)))


def files_with(node, text):
    return [path for path in node.store.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


def persistent(port, id):
    return Raw.connected(port, id, flags=0)


async def assert_masked_once(node, ways):
    """Waits for an event of each way, and checks all that the bus has."""

    async def with_all_ways():
        messages = await node.messages(STREAM)
        assert CARD not in json.dumps(messages)
        bodies = [json.loads(one["data"]) for one in messages]
        return {body["via"] for body in bodies} >= set(ways) and bodies

    assert {(body["via"], body["passes"]) for body in await until(with_all_ways)} == {
        (via, 1) for via in ways
    }


async def test_one_secret_through_every_protocol_is_masked_once_or_refused(start):
    mqtt, kafka = free_port(), free_port()
    node = await start(
        top=f"mqtt {{ listen: '127.0.0.1:{mqtt}', js_api_timeout: '60s' }}",
        levee=f"kafka {{ listen: '127.0.0.1:{kafka}' }}",
    )
    await node.create(BUS, {"transform": MASK})
    client = await node.nats()
    streams = client.jetstream(timeout=TIMEOUT)

    await node.send(structured("http"), "safe")
    for content_type, status in [("application/json", 202), ("application/octet-stream", 422)]:
        await node.request(
            "POST", f"/v1/subjects/{SUBJECT}", data("raw http"), {"content-type": content_type}, status
        )
    await streams.publish(SUBJECT, data("nats"), headers=headers(1) | {"X-Card": CARD})
    await client.publish(SUBJECT, data("no reply"))
    seal = (await streams.get_msg(STREAM, 1)).headers["Levee-Admitted"]
    claims = {"Levee-Admitted": seal, "Nats-Msg-Id": "levee.redrive.DEAD_safe.1.1"}
    await streams.publish(SUBJECT, data("forged"), headers=headers(2) | claims)
    batch = {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": "1"}
    await client.publish(SUBJECT, data("batch"), headers=batch)
    await streams.publish(SUBJECT, headers=batch | {"Nats-Batch-Sequence": "2", "Nats-Batch-Commit": "eob"})
    for version, via in [(V3, "mqtt 3"), (V5, "mqtt 5")]:
        device = Raw.connected(mqtt, via.replace(" ", ""), version)
        device.publish("bus/safe/paid", json.dumps(structured(via)).encode(), 1)
        assert device.expect(PUBACK, 1) == b""
    persistent(mqtt, "other").subscribe("bus/other/#", 2)
    for via, device in [("qos 2", Raw.connected(mqtt, "clean")), ("session", persistent(mqtt, "kept"))]:
        device.publish("bus/safe/paid", json.dumps(structured(via)).encode(), 2)
        device.expect(PUBREC, 1)
        device.ack(PUBREL, 1)
        device.expect(PUBCOMP, 1)
    with pytest.raises(AssertionError, match="INVALID_RECORD"):
        record = (SUBJECT, None, headers(3, prefix="ce_"), data("kafka"))
        matrix.Writer(kafka, STREAM, "kafka").write([record])
    # The streams that follow are given the original.
    assert files_with(node, "mqtt 5") and not files_with(node, CARD)

    await streams.add_stream(name="R", subjects=["r"], republish=RePublish(src="r", dest=SUBJECT))
    await streams.publish("r", data("republish"))
    await streams.add_stream(name="S", subjects=["s"])
    await streams.publish("s", data("dropped"), headers=headers(4, "debug"))
    await streams.publish("s", data("source"))
    source = StreamSource(name="S", subject_transforms=[SubjectTransform(src="s", dest=SUBJECT)])
    await streams.update_stream((await streams.stream_info(STREAM)).config, sources=[source])
    await streams.add_stream(name="D", subjects=["d"])
    await streams.publish("d", data("dead letter"))
    dies = ConsumerConfig(max_deliver=1, metadata={"levee.dead_letter": SUBJECT})
    await (await (await streams.pull_subscribe("d", "C", config=dies)).fetch(timeout=TIMEOUT))[0].nak()
    schedule = {"schedule": "@every 1s", "type": "paid", "source": "/shop", "data": data("schedule").decode()}
    await node.create(BUS + "/schedules/s", schedule | {"content_type": "application/json"})

    ways = ["http", "raw http", "nats", "no reply", "forged", "batch", "mqtt 3", "mqtt 5", "qos 2", "session"]
    await assert_masked_once(node, [*ways, "republish", "source", "dead letter", "schedule"])


async def test_qos_2_to_a_masking_bus_stays_exactly_once_for_the_bus_and_for_a_session(start):
    mqtt = free_port()
    node = await start(top=f"mqtt {{ listen: '127.0.0.1:{mqtt}', js_api_timeout: '60s' }}")
    await node.create(BUS, {"transform": MASK})
    reader, device = persistent(mqtt, "reader"), persistent(mqtt, "device")
    reader.subscribe("bus/safe/#", 1)
    reader.close()

    # The transform fails on this one, whose packet id is then free.
    device.publish("bus/safe/paid", b"1", 2)
    device.expect(PUBREC, 1)
    for via in ("first", "second"):
        for flags in (0, DUP):
            device.publish("bus/safe/paid", data(via), 2, flags=flags)
            device.expect(PUBREC, 1)
        node.kill()
        node.start()
        await node.ready()
        device = persistent(mqtt, "device")
        device.publish("bus/safe/paid", data(via), 2, flags=DUP)
        device.expect(PUBREC, 1)
        device.ack(PUBREL, 1)
        device.expect(PUBCOMP, 1)
    device.publish("bus/safe/paid", data("last"), 1)
    device.expect(PUBACK, 1)

    reader, ways = persistent(mqtt, "reader"), ["first", "second", "last"]
    assert [reader.message()[2] for _ in ways] == [data(via) for via in ways]
    assert [json.loads(one["data"])["via"] for one in await node.messages(STREAM)] == ways


async def test_a_refusal_says_why_and_is_reported_without_the_secret(node):
    await node.create(BUS, {"transform": MASK, "schema_mode": "enforce"})
    await node.create(BUS + "/types/paid", NEEDS_CARD)
    client = await node.nats()
    streams = client.jetstream(timeout=TIMEOUT)

    await client.publish(SUBJECT, CARD.encode())
    [cause] = await until(lambda: problems(node, "publishes_refused"))
    assert "its transform failed" in cause and CARD not in cause

    without_id = {name: value for name, value in structured("x").items() if name != "id"}
    for payload, own, why in [
        (b"{}", headers(1), "does not pass the schemas"),
        (json.dumps(without_id).encode(), None, "not a valid CloudEvent"),
    ]:
        with pytest.raises(APIError, match=why):
            await streams.publish(SUBJECT, payload, headers=own)
    for seq, payload in enumerate([data("batch"), b"{}"], 1):
        batch = headers(seq) | {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": str(seq)}
        await client.publish(SUBJECT, payload, headers=batch)
    with pytest.raises(APIError, match="does not pass the schemas"):
        commit = batch | {"Nats-Batch-Sequence": "3", "Nats-Batch-Commit": "1"}
        await streams.publish(SUBJECT, data("commit"), headers=commit)

    await streams.add_stream(name="R", subjects=["r"], republish=RePublish(src="r", dest=SUBJECT))
    with pytest.raises(APIError, match="has rejected its republished copy"):
        await streams.publish("r", CARD.encode())
    assert "levee_copies_dropped_total 1\n" in await node.metrics()

    assert (await streams.publish(SUBJECT, data("dropped"), headers=headers(2, "debug"))).seq == 0
    assert await node.messages(STREAM) == []


async def test_a_redrive_is_exempt_also_after_the_rules_have_changed(node):
    await node.create(BUS, {"transform": MASK, "schema_mode": "enforce"})
    await node.create(BUS + "/types/paid", NEEDS_CARD)
    await node.create(BUS + "/triggers/t", {"sink": "bus:orders", "transform": 'error("no")'})
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    await node.send(structured("http"), "safe")
    await node.messages("DEAD_safe", 1)
    original = await streams.get_msg(STREAM, 1)
    await streams.purge_stream(STREAM)
    await node.request("PUT", BUS, {"transform": MASK, "schema_mode": "strict"}, expect=200)
    await node.request("PUT", BUS + "/triggers/t", {"sink": "bus:orders"}, expect=200)

    with pytest.raises(APIError, match="have changed"):
        await streams.publish(SUBJECT, original.data, headers=original.headers)
    assert "1 redriven" in await node.levee("redrive", "DEAD_safe", "--yes")

    await assert_masked_once(node, ["http"])


async def test_a_new_rule_holds_at_once_on_every_server_and_after_a_restart(start):
    nodes = await start(3)
    await nodes[0].create(BUS)
    clients = [(await node.nats()).jetstream(timeout=TIMEOUT) for node in nodes]

    await nodes[0].request("PUT", BUS, {"transform": MASK}, expect=200)
    for node, streams in zip(nodes, clients, strict=True):
        await streams.publish(SUBJECT, data(f"nats {node.name}"))
        await node.send(structured(f"http {node.name}"), "safe")
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    for node in nodes:
        await node.ready()
    await (await nodes[1].nats()).jetstream(timeout=TIMEOUT).publish(SUBJECT, data("restarted"))

    ways = [f"{protocol} {node.name}" for protocol in ("nats", "http") for node in nodes]
    await assert_masked_once(nodes[0], [*ways, "restarted"])


async def test_a_put_without_settings_leaves_a_resource_alone(node):
    resources = {BUS: {"transform": MASK, "max_age": "1d"}, BUS + "/types/paid": NEEDS_CARD}

    for path, spec in resources.items():
        etag = (await node.create(path, spec)).headers["etag"]
        for body in (None, {}):
            reply = await node.request("PUT", path, body, expect=200)
            assert (reply.body, reply.headers["etag"]) == (spec, etag)

    for path in resources:
        assert (await node.request("PUT", path, {}, {"if-match": "*"}, expect=200)).body == {}
