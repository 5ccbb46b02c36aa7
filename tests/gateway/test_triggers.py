"""Deliveries: filters, retries, dead letters, replies, order, signatures, and leader changes."""

import asyncio
import base64
import collections
import json
import os
import random
import subprocess

import aiohttp
import pytest
import standardwebhooks
import ways
from aiohttp import web
from cloudevents.core.bindings import http as sdk
from cloudevents.core.v1.event import CloudEvent
from support import matrix
from support.harness import BATCH, event, free_port, until

TRIGGERS = "/v1/buses/orders/triggers/"
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

on_every_bus = ways.every()


async def finished(node, *triggers):
    async def is_idle():
        return all([(await node.status(name)).get("lag") == 0 for name in triggers])

    await until(is_idle)


@on_every_bus
async def test_each_trigger_gets_the_events_that_it_selects(node, sink):
    await node.send(event("before"))
    triggers = {
        "exact": ({"filters": [{"exact": {"type": "order.paid"}}]}, ["2", "nats"]),
        "cesql": ({"filters": [{"cesql": "region = 'eu' AND type LIKE 'order.%'"}]}, ["1"]),
        "data": ({"filters": [{"data": {"total": [{"numeric": [">", 100]}]}}]}, ["2"]),
        "older": ({"filter": {"attributes": {"type": "order.created"}}, "from": "all"}, ["1", "before"]),
        "subject": ({"filters": [{"subject": "bus.orders.raw"}]}, []),
    }
    for name, (spec, _) in triggers.items():
        await node.create(TRIGGERS + name, {**spec, "sink": f"{sink.url}/{name}"})

    await node.send([event(f"noise-{n}", "noise") for n in range(300)])
    await node.send([event(1, region="eu", data={"total": 5}), event(2, "order.paid", data={"total": 500})])
    streams = (await node.nats()).jetstream()
    await streams.publish(
        "bus.orders.any", headers={f"ce-{k}": v for k, v in event("nats", "order.paid").items()}
    )
    raw = await streams.publish("bus.orders.raw", b"no event")
    partition = raw.stream.partition("~")[2] if node.bindings else ""
    triggers["subject"][1].append(f"{partition}:{raw.seq}".lstrip(":"))

    for name, (_, expected) in triggers.items():
        await sink.wait(len(expected), f"/{name}")
    await finished(node, *triggers)
    for name, (_, expected) in triggers.items():
        assert sorted(delivery.id for delivery in sink.at(f"/{name}")) == expected, name
    # The noise was skipped without being delivered to the consumer.
    if node.kind == "plain" and not node.bindings:
        assert (await streams.consumer_info("BUS_orders", "trigger:orders:data")).delivered.consumer_seq < 10


@ways.every([("plain", way) for way in ways.ALL])
async def test_an_event_is_the_same_whichever_way_it_came(node, sink):
    filters = [{"subject": "bus.orders.order.>"}, {"exact": {"partitionkey": "k"}}, {"data": {"total": [5]}}]
    await node.create(TRIGGERS + "t", {"sink": sink.url, "format": "json", "filters": filters})
    sent = event(1, partitionkey="k", region="eu", data={"total": 5})

    await node.send([sent | {"id": "0", "type": "other"}, sent])

    await sink.wait(1)
    await finished(node, "t")
    assert [json.loads(one.body) for one in sink.received] == [sent | {"datacontenttype": "application/json"}]


async def test_a_delivery_is_transformed_signed_and_traced(node, sink):
    secret = "whsec_c2VjcmV0c2VjcmV0c2VjcmV0"
    auth = {"basic": {"username": "u", "password": "p"}, "headers": {"x-key": "k"}}
    spec = {
        "format": "json",
        "transform": ".data |= {sum: add}",
        "signing": {"secrets": [secret]},
        "auth": auth,
    }
    await node.create(TRIGGERS + "t", {**spec, "sink": sink.url})

    await node.send(event(1, data=[1, 2, 3]), headers={"traceparent": TRACE})

    [delivery] = await sink.wait(1)
    assert standardwebhooks.Webhook(secret).verify(delivery.body, dict(delivery.headers))["data"] == {
        "sum": 6
    }
    assert [delivery.headers[name] for name in ("traceparent", "authorization", "x-key")] == [
        TRACE,
        "Basic dTpw",
        "k",
    ]


@on_every_bus
@pytest.mark.usefixtures("without_hold")
async def test_failures_are_retried_then_dead_lettered_and_redriven_to_their_trigger(node, sink):
    def respond(delivery):
        if delivery.path == "/other":
            return 204
        status = int(delivery.id)
        return web.Response(status=status, text="sorry", headers={"location": "/other", "retry-after": "1"})

    sink.respond = respond
    delivery = {"retry": 2, "backoffDelay": "100ms", "retryAfterMax": "150ms"}
    await node.create(TRIGGERS + "t", {"sink": sink.url, "delivery": delivery})
    await node.create(TRIGGERS + "other", {"sink": sink.url + "/other"})

    await node.send([event(status) for status in (503, 400, 302)])

    letters = {
        letter["headers"]["ce-id"]: letter["headers"] for letter in await node.messages("DEAD_orders", 3)
    }
    assert collections.Counter(delivery.id for delivery in sink.at("/")) == {"503": 3, "400": 1, "302": 1}
    times = [delivery.time for delivery in sink.at("/") if delivery.id == "503"]
    assert times[1] - times[0] >= 0.14 and times[2] - times[1] >= 0.19
    errors = [letters["503"][f"ce-knativeerror{name}"] for name in ("dest", "code", "data")]
    assert errors == [sink.url, "503", base64.b64encode(b"sorry").decode()]
    assert "503" in (await node.status("t"))["last_error"]["error"]
    assert "its events become dead letters" in (await node.status("t"))["failing"]

    sink.respond = lambda delivery: 204
    await node.levee("redrive", "DEAD_orders")
    redriven = (await sink.wait(8))[5:]
    await finished(node, "t", "other")
    assert sorted(delivery.id for delivery in redriven) == ["302", "400", "503"]
    assert "failing" not in await node.status("t")
    assert "ce-knativeerrorcode" not in redriven[0].headers and len(sink.at("/other")) == 3


@on_every_bus
@pytest.mark.usefixtures("without_hold")
async def test_an_event_stays_until_the_dead_letter_sink_takes_it(node, sink):
    sink.respond = lambda delivery: 204 if len(sink.at("/dead")) > 1 else 500
    delivery = {"retry": 0, "deadLetterSink": sink.url + "/dead"}
    await node.create(TRIGGERS + "t", {"sink": f"http://127.0.0.1:{free_port()}", "delivery": delivery})

    await node.send(event(1))

    letters = await sink.wait(2, "/dead")
    assert b"refused" in base64.b64decode(letters[1].headers["ce-knativeerrordata"])
    await finished(node, "t")


@on_every_bus
@pytest.mark.usefixtures("without_hold")
async def test_gone_pauses_and_a_hanging_sink_delays_no_other(node, sink):
    sink.respond = lambda delivery: {"/gone": 410, "/hangs": asyncio.Future()}.get(delivery.path, 204)
    for name, path in [("gone", "/gone"), ("hangs", "/hangs"), ("fine", "/")]:
        await node.create(TRIGGERS + name, {"sink": sink.url + path, "max_in_flight": 2})

    await node.send([event(n) for n in range(400)])

    async def is_paused():
        status = await node.status("gone")
        return status["state"] == "paused" and status["in_flight"] == 0

    await sink.wait(400)
    await until(is_paused)
    assert [(await node.status("hangs"))[key] for key in ("lag", "in_flight")] == [400, 2]
    await node.request("PUT", TRIGGERS + "gone", {"sink": sink.url + "/back"}, expect=200)
    await until(lambda: len({delivery.id for delivery in sink.at("/back")}) == 400)


@pytest.mark.usefixtures("without_hold")
async def test_replies_return_to_the_bus_up_to_a_hop_limit(node, sink):
    def reply(delivery):
        return web.Response(
            headers={f"ce-{name}": value for name, value in event(int(delivery.id) + 1).items()}
        )

    sink.respond = reply
    await node.create("/v1/buses/audit")
    await node.create(TRIGGERS + "loop", {"sink": sink.url})
    await node.create(TRIGGERS + "bus", {"sink": "bus:audit", "filters": [{"exact": {"id": "1"}}]})
    await node.create(TRIGGERS + "core", {"sink": "subject:seen", "filters": [{"exact": {"id": "2"}}]})
    subscription = await (await node.nats()).subscribe("seen")

    await node.send(event(0))

    [letter] = await node.messages("DEAD_orders", 1)
    assert (letter["headers"]["ce-id"], len(await node.messages("BUS_orders"))) == ("16", 17)
    assert (await node.messages("BUS_audit", 1))[0]["headers"]["ce-id"] == "1"
    assert (await subscription.next_msg(60)).headers["ce-id"] == "2"


@ways.every([("plain", "http"), ("partitioned", "record")])
async def test_events_of_one_key_arrive_in_order_through_failures(node, sink):
    accepted, chance = collections.defaultdict(list), random.Random(1)

    async def respond(delivery):
        await asyncio.sleep(chance.random() / 200)
        if chance.random() < 0.2:
            return 500
        accepted[delivery.headers["ce-partitionkey"]].append(int(delivery.id))
        return 204

    sink.respond = respond
    await node.create(TRIGGERS + "t", {"sink": sink.url, "order": "key", "delivery": {"backoffDelay": "5ms"}})

    await node.send([event(n, partitionkey=f"k{n % 10}") for n in range(200)])

    await until(lambda: sum(map(len, accepted.values())) >= 200)
    assert accepted == {f"k{key}": list(range(key, 200, 10)) for key in range(10)}


async def test_the_python_sdk_sends_and_receives_in_both_modes(node, sink):
    for format in ("binary", "json"):
        await node.create(TRIGGERS + format, {"sink": f"{sink.url}/{format}", "format": format})
    attributes = {
        "source": "/py",
        "type": "order.created",
        "subject": "für 100 %",
        "datacontenttype": "application/json",
    }
    sent = {id: CloudEvent({**attributes, "id": id}, {"total": 120}) for id in ("binary", "structured")}

    for message in (sdk.to_binary_event(sent["binary"]), sdk.to_structured_event(sent["structured"])):
        await node.request("POST", "/v1/buses/orders", message.body, message.headers, expect=202)

    for delivery in await sink.wait(2, "/binary") + await sink.wait(2, "/json"):
        received = sdk.from_http_event(sdk.HTTPMessage(dict(delivery.headers), delivery.body))
        original = sent[received.get_id()]
        assert (received.get_attributes(), received.get_data()) == (
            original.get_attributes(),
            original.get_data(),
        )


async def test_the_go_sdk_sends_and_receives_in_both_modes(node):
    port = free_port()
    for format in ("binary", "json"):
        await node.create(TRIGGERS + format, {"sink": f"http://127.0.0.1:{port}", "format": format})

    program = await asyncio.create_subprocess_exec(
        os.environ["LEVEE_GO_SDK"], node.url + "/v1/buses/orders", str(port), stdout=subprocess.PIPE
    )
    try:
        received = [json.loads(await asyncio.wait_for(program.stdout.readline(), 60)) for _ in range(4)]
    finally:
        program.kill()
        await program.wait()

    assert sorted(one["id"] for one in received) == ["binary", "binary", "structured", "structured"]
    for one in received:
        assert (one["data"], one["time"], one["priority"]) == ({"total": 120}, "2026-01-02T03:04:05Z", "7")


@on_every_bus
async def test_wrapped_messages_have_different_ids(node, sink):
    bus = {
        "stream": "BUS_orders",
        "subject": "bus.orders.{type}",
        "wrap_raw": {"type": "raw", "source": "/raw"},
    }
    await node.create("/v1/buses/raw", bus | node.bindings)
    await node.create("/v1/buses/raw/triggers/t", {"sink": sink.url})
    streams = (await node.nats()).jetstream()

    await node.send(event("own"))
    for number in range(9):
        await streams.publish(f"bus.orders.{number}", b"no event")

    ids = {delivery.id for delivery in await sink.wait(10)}
    assert len(ids) == 10 and "own" in ids


@pytest.mark.slow
async def test_a_bus_takes_more_triggers_than_consumers_and_its_limit_names_a_remedy(node, sink):
    def spec(index):
        filters = [{"exact": {"type": f"of.{index}"}}]
        return {"sink": sink.url, "filters": filters, "order": "key" if index % 2 else "none"}

    for first in range(0, 1020, 20):
        await asyncio.gather(*(node.create(f"{TRIGGERS}t{n}", spec(n)) for n in range(first, first + 20)))
    await node.send([event("0", "of.0"), event("1019", "of.1019")])

    assert sorted(delivery.id for delivery in await sink.wait(2)) == ["0", "1019"]
    streams = (await node.nats()).jetstream(timeout=60)
    await streams.add_consumer("BUS_orders", durable_name="worker")
    idle = await streams.consumer_info("BUS_orders", "trigger:orders:t1")
    assert idle.delivered.consumer_seq == 0, "a keyed trigger pulls no event that it does not want"
    await streams.add_stream(name="SMALL", subjects=["bus.small.>"], max_consumers=1)
    await node.create("/v1/buses/small", {"stream": "SMALL"})
    await node.create("/v1/buses/small/triggers/first", spec(0))
    refused = await node.request("PUT", "/v1/buses/small/triggers/second", spec(0), expect=400)
    assert "raise max_consumers of the stream" in refused.body["detail"]


async def problems(node, kind):
    async with node.http.get(f"http://127.0.0.1:{node.monitoring}/problemz") as response:
        return [one for one in (await response.json())["problems"] if one["kind"] == kind]


async def failing_triggers(node):
    return {one["trigger"]: one["cause"] for one in await problems(node, "trigger_failing")}


@pytest.mark.slow
@pytest.mark.parametrize("node", [(kind, "http") for kind in matrix.KINDS], ids=matrix.KINDS, indirect=True)
async def test_a_trigger_without_progress_is_a_problem_and_an_idle_or_paused_one_is_not(node, sink):
    sink.respond = lambda delivery: web.Response(status=429, headers={"retry-after": "600"})
    spec = {"sink": sink.url, "delivery": {"timeout": "PT5S", "retryAfterMax": "PT10M"}}
    await node.create(TRIGGERS + "idle", spec | {"filters": [{"exact": {"type": "none"}}]})
    await node.create(TRIGGERS + "paused", spec)
    pause = b'{"pause_until": "2100-01-01T00:00:00Z"}'
    await (await node.nats()).request("$JS.API.CONSUMER.PAUSE.BUS_orders.trigger:orders:paused", pause, 60)
    await node.create(TRIGGERS + "stuck", spec)

    await node.send(event(1))

    failing = await until(lambda: failing_triggers(node), timeout=120)
    assert list(failing) == ["stuck"] and "makes no progress" in failing["stuck"]
    assert "makes no progress" in await node.levee("status")
    assert "429" in (await node.status("stuck"))["failing"]


@pytest.mark.slow
@pytest.mark.parametrize("node", [("partitioned", "transaction")], indirect=True)
async def test_a_trigger_that_waits_for_a_transaction_is_no_problem(node, sink):
    for start in ("new", "all"):
        await node.create(
            TRIGGERS + start, {"sink": sink.url, "from": start, "delivery": {"timeout": "PT5S"}}
        )
    producer = node.writer.producer
    producer.begin_transaction()
    producer.produce("BUS_orders", "open", headers={"Nats-Subject": "bus.orders.raw"})
    assert producer.flush(60) == 0

    # Longer than a trigger may go without progress.
    await asyncio.sleep(70)

    assert await failing_triggers(node) == {}
    producer.commit_transaction(60)
    await sink.wait(2)


async def leader_of(nodes, stream):
    async def find():
        for node in nodes:
            async with node.http.get(f"http://127.0.0.1:{node.monitoring}/jsz?streams=true") as response:
                accounts = (await response.json()).get("account_details", [])
            for detail in (detail for account in accounts for detail in account.get("stream_detail", [])):
                if detail["name"] == stream and detail["cluster"].get("leader") == node.name:
                    return node

    return await until(find)


@pytest.mark.parametrize("change", ["step-down", "stop"])
async def test_a_planned_leader_change_repeats_no_running_delivery(start, sink, change):
    nodes, may_respond = await start(3), asyncio.Event()

    async def respond(delivery):
        if delivery.id == "1":
            await may_respond.wait()
        return 204

    sink.respond = respond
    await nodes[0].create("/v1/buses/orders")
    await nodes[0].create(TRIGGERS + "t", {"sink": sink.url})
    await nodes[0].send(event(1))
    await sink.wait(1)
    leader = await leader_of(nodes, "BUS_orders")
    others = [node for node in nodes if node is not leader]

    if change == "stop":
        leader.process.terminate()
        await until(lambda: "Initiating Shutdown" in leader.log.read_text())
    else:
        await (await leader.nats()).request("$JS.API.STREAM.LEADER.STEPDOWN.BUS_orders", b"", 30)
        await leader_of(others, "BUS_orders")
    await others[0].send(event(2))
    # Long enough for a server that abandons the request to have done so.
    await asyncio.sleep(1.5)
    may_respond.set()

    await leader_of(others, "BUS_orders")
    await finished(others[0], "t")
    assert sorted(delivery.id for delivery in sink.received) == ["1", "2"]


@pytest.mark.slow
@pytest.mark.usefixtures("without_hold")
async def test_ten_thousand_events_reach_a_failing_sink_while_leaders_are_killed(start, sink):
    nodes, accepted, chance = await start(3), set(), random.Random(2)

    def respond(delivery):
        if chance.random() < 0.2:
            return 500
        accepted.add(int(delivery.id))
        return 204

    async def send(batch):
        try:
            reply = await chance.choice(nodes).request("POST", "/v1/buses/orders", batch, BATCH)
        except aiohttp.ClientError:
            return False
        assert reply.status in (202, 503), reply
        return reply.status == 202

    async def produce():
        for first in range(0, 10_000, 100):
            await until(lambda first=first: len(accepted) >= first - 1000)
            await until(lambda first=first: send([event(n) for n in range(first, first + 100)]))

    async def kill_leaders():
        for progress in (2000, 5000, 8000):
            await until(lambda progress=progress: len(accepted) >= progress, timeout=180)
            leader = await leader_of(nodes, "BUS_orders")
            leader.kill()
            await leader_of([node for node in nodes if node is not leader], "BUS_orders")
            leader.start()
            await leader.ready()

    sink.respond = respond
    await nodes[0].create("/v1/buses/orders")
    await nodes[1].create(
        TRIGGERS + "t", {"sink": sink.url, "delivery": {"retry": 30, "backoffDelay": "10ms"}}
    )

    await asyncio.gather(produce(), kill_leaders())

    await until(lambda: len(accepted) == 10_000)
    for node in nodes:
        await finished(node, "t")
    assert (await nodes[2].get("/v1/streams/BUS_orders/messages?limit=1"))["last_seq"] == 10_000
    assert await nodes[2].messages("DEAD_orders") == []


@pytest.mark.usefixtures("without_hold")
async def test_attempts_and_backoff_survive_a_leader_change(start, sink):
    nodes = await start(3)
    sink.respond = lambda delivery: 500
    await nodes[0].create("/v1/buses/orders")
    await nodes[0].create(
        TRIGGERS + "t", {"sink": sink.url, "delivery": {"retry": 1, "backoffDelay": "PT4S"}}
    )
    await nodes[0].send(event(1))
    await sink.wait(1)
    leader = await leader_of(nodes, "BUS_orders")
    survivor = next(node for node in nodes if node is not leader)

    async def has_failed():
        status = await survivor.status("t")
        return "last_error" in status and status["in_flight"] == 0

    await until(has_failed)
    # The second status request comes after the nak in the stream's log.
    await survivor.status("t")
    leader.kill()

    first, second = await sink.wait(2)
    await survivor.messages("DEAD_orders", 1)
    assert second.time - first.time >= 3.9 and len(sink.received) == 2
