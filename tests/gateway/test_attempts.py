"""What counts as an attempt, and how `Retry-After` pauses a sink."""

import asyncio
import base64
import collections
import json

import pytest
from aiohttp import web
from support.harness import event, until

TRIGGER = "/v1/buses/orders/triggers/t"


def limited(seconds):
    return web.Response(status=429, headers={"retry-after": str(seconds)})


async def consumer_has(node, condition):
    """Waits for a condition on the trigger's consumer, and on what the dispatcher has recorded in it."""
    client = await node.nats()

    async def holds():
        response = await client.request("$JS.API.CONSUMER.INFO.BUS_orders.trigger:orders:t", timeout=10)
        info = json.loads(response.data)
        return condition(info, json.loads(info["config"].get("metadata", {}).get("gateway.attempts", "{}")))

    await until(holds)
    await client.close()


async def commit_acks(node):
    """Consumer info shows acks that are not durable yet. A request to create the consumer waits for them."""
    client = await node.nats()
    config = {"durable_name": "trigger:orders:t", "ack_policy": "explicit"}
    request = {"stream_name": "BUS_orders", "action": "create", "config": config}
    subject = "$JS.API.CONSUMER.CREATE.BUS_orders.trigger:orders:t"
    response = await client.request(subject, json.dumps(request).encode(), timeout=10)
    assert json.loads(response.data)["error"]["err_code"] == 10148
    await client.close()


async def restart(node):
    node.kill()
    node.start()
    await node.ready()


async def finish(node):
    await consumer_has(node, lambda info, _: info["num_pending"] + info["num_ack_pending"] == 0)
    return await node.messages("DEAD_orders")


@pytest.mark.usefixtures("without_hold")
async def test_retry_after_pauses_the_sink_and_costs_one_event_one_attempt(node, sink):
    all_arrived = asyncio.Event()

    async def respond(_):
        if all_arrived.is_set():
            return 204
        if len(sink.received) == 4:
            all_arrived.set()
        await all_arrived.wait()
        return limited(1)

    sink.respond = respond
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 4, "delivery": {"retry": 0}})

    await node.send([event(n) for n in range(20)])

    [letter] = await finish(node)
    accepted = [delivery.id for delivery in sink.received[4:]]
    assert sorted(map(int, [*accepted, letter["headers"]["ce-id"]])) == list(range(20))
    assert sink.received[4].time - sink.received[3].time >= 0.99


@pytest.mark.usefixtures("without_hold")
async def test_a_pause_survives_a_restart_and_ends_when_the_trigger_changes(node, sink):
    sink.respond = lambda delivery: limited(3600) if delivery.path == "/" else 204
    spec = {"sink": sink.url, "max_in_flight": 1, "delivery": {"retry": 0}}
    await node.create(TRIGGER, spec)
    await node.send([event(n) for n in range(3)])
    await consumer_has(
        node, lambda info, record: record.get("paused_until") and info["ack_floor"]["stream_seq"]
    )
    await commit_acks(node)

    await restart(node)

    async def shows_pause():
        return "pause" in (await node.status("t")).get("last_error", {}).get("error", "")

    await until(shows_pause)
    await node.send(event(3))
    await node.request("PUT", TRIGGER, {**spec, "sink": sink.url + "/new"}, expect=200)
    assert [letter["headers"]["ce-id"] for letter in await finish(node)] == ["0"]
    assert len(sink.at("/")) == 1 and sorted(delivery.id for delivery in sink.at("/new")) == ["1", "2", "3"]


@pytest.mark.usefixtures("without_hold")
async def test_the_rate_limit_of_a_bus_uses_up_no_attempt(node):
    await node.create("/v1/buses/slow", {"rate_limit": {"events_per_second": 100, "burst": 2}})
    await node.create(TRIGGER, {"sink": "bus:slow", "delivery": {"retry": 0}})

    await node.send([event(n) for n in range(30)])

    assert await finish(node) == [] and len(await node.messages("BUS_slow")) == 30


@pytest.mark.usefixtures("without_hold")
async def test_a_last_attempt_that_ends_in_a_crash_counts_and_waiting_does_not(node, sink):
    sink.respond = lambda delivery: asyncio.Future() if delivery.id == "0" else 204
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 1, "delivery": {"retry": 0}})
    await node.send([event(n) for n in range(3)])
    await consumer_has(node, lambda info, record: record.get("marks") and info["num_ack_pending"] == 3)

    await restart(node)

    [letter] = await finish(node)
    assert letter["headers"]["ce-id"] == "0"
    assert b"did not end" in base64.b64decode(letter["headers"]["ce-knativeerrordata"])
    assert sorted(delivery.id for delivery in sink.received) == ["0", "1", "2"]


@pytest.mark.usefixtures("without_hold")
async def test_a_pause_after_410_uses_up_no_attempt(node, sink):
    sink.respond = lambda delivery: 410 if delivery.path == "/" else 500
    spec = {"sink": sink.url, "max_in_flight": 1, "delivery": {"retry": 1, "backoffDelay": "10ms"}}
    await node.create(TRIGGER, spec)
    await node.send([event(n) for n in range(2)])
    await consumer_has(node, lambda info, _: info.get("paused"))

    await node.request("PUT", TRIGGER, {**spec, "sink": sink.url + "/new"}, expect=200)

    assert len(await finish(node)) == 2
    assert collections.Counter(delivery.id for delivery in sink.at("/new")) == {"0": 2, "1": 2}


@pytest.mark.usefixtures("without_hold")
async def test_a_spent_event_goes_to_the_dead_letter_sink_first_once_that_takes_requests(node, sink):
    sink.respond = lambda delivery: (
        500 if delivery.path == "/" else limited(1) if len(sink.at("/dead")) == 1 else 204
    )
    await node.create(
        TRIGGER, {"sink": sink.url, "delivery": {"retry": 0, "deadLetterSink": sink.url + "/dead"}}
    )

    await node.send(event(1))

    await consumer_has(node, lambda info, _: info["ack_floor"]["stream_seq"] == 1)
    assert [delivery.path for delivery in sink.received] == ["/", "/dead", "/dead"]


@pytest.mark.parametrize("change", ["step-down", pytest.param("restart", marks=pytest.mark.slow)])
@pytest.mark.usefixtures("without_hold")
async def test_a_planned_leader_change_costs_waiting_events_no_attempt(start, sink, change):
    node = await start(1) if change == "restart" else (await start(3))[0]
    may_respond = asyncio.Event()

    async def respond(delivery):
        if delivery.id == "0":
            await may_respond.wait()
            return 204
        return 500

    sink.respond = respond
    await node.create("/v1/buses/orders")
    delivery = {"retry": 1, "backoffDelay": "10ms"}
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 1, "delivery": delivery})
    await node.send([event(n) for n in range(3)])
    await sink.wait(1)
    await consumer_has(node, lambda info, _: info["num_ack_pending"] == 3)

    if change == "restart":
        node.process.terminate()
        await asyncio.to_thread(node.process.wait)
        node.start()
        await node.ready()
    else:
        await (await node.nats()).request("$JS.API.STREAM.LEADER.STEPDOWN.BUS_orders", b"", 30)
        await sink.wait(2)
    may_respond.set()

    await consumer_has(node, lambda info, _: info["num_ack_pending"] == 0)
    assert sorted(one.id for one in sink.received if one.id != "0") == ["1", "1", "2", "2"]
    await consumer_has(node, lambda info, _: "gateway.untried" not in info["config"].get("metadata", {}))
