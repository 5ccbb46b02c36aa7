"""A failing sink and failing events: which of them delays others, and which makes dead letters."""

import asyncio
import collections

import pytest
from aiohttp import web
from support.harness import event, until
from test_attempts import TRIGGER, commit_acks, consumer_has, finish, restart

HOLD = {"onOutage": "hold"}
LONG_BACKOFF = {"backoffDelay": "10m"}


def ids(deliveries):
    return {int(delivery.id) for delivery in deliveries}


async def is_holding(node):
    return "holds its events" in (await node.status("t")).get("failing", "")


@pytest.mark.parametrize(
    "node", [("plain", "http"), pytest.param(("partitioned", "kafka"), marks=pytest.mark.slow)], indirect=True
)
@pytest.mark.usefixtures("without_hold")
async def test_retries_take_no_slot_while_the_sink_accepts_others_also_after_a_restart(node, sink):
    sink.respond = lambda delivery: 500 if int(delivery.id) % 4 else 204
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 4, "delivery": LONG_BACKOFF})

    await node.send([event(n) for n in range(600)])
    await until(lambda: len(ids(sink.received)) == 600)
    await consumer_has(node, lambda info, _: info["num_ack_pending"] == 450)
    await node.send(event(600))
    await until(lambda: 600 in ids(sink.received))
    node.process.terminate()
    await asyncio.to_thread(node.process.wait)
    await restart(node)
    await node.send([event(n) for n in range(604, 900)])

    await until(lambda: ids(sink.received) >= set(range(604, 900)))


@pytest.mark.usefixtures("without_hold")
async def test_a_sink_at_its_rate_limit_does_not_get_the_whole_backlog(node, sink):
    sink.respond = lambda delivery: 429 if int(delivery.id) % 5 else 204
    spec = {"sink": sink.url, "max_in_flight": 4, "delivery": LONG_BACKOFF}
    await node.create(TRIGGER, spec)

    await node.send([event(n) for n in range(400)])

    await until(lambda: len(ids(sink.received)) >= 325)
    await consumer_has(node, lambda info, _: (info["num_ack_pending"], info["num_pending"]) == (260, 75))


@pytest.mark.usefixtures("without_hold")
async def test_retries_that_hang_leave_requests_for_other_events(node, sink):
    attempts = collections.Counter()

    def respond(delivery):
        attempts[delivery.id] += 1
        return 204 if delivery.id == "good" else 500 if attempts[delivery.id] == 1 else asyncio.Future()

    sink.respond = respond
    delivery = {"backoffDelay": "1ms", "timeout": "10m"}
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 4, "delivery": delivery})
    await node.send([event(n) for n in range(8)])
    await consumer_has(node, lambda info, _: info["num_redelivered"] == 8)

    await node.send(event("good"))

    await until(lambda: attempts["good"])


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.usefixtures("without_hold")
async def test_a_failing_sink_gets_few_events_and_correcting_it_ends_their_backoff(node, sink, restarts):
    sink.respond = lambda delivery: 500 if delivery.path == "/" else 204
    spec = {"sink": sink.url, "max_in_flight": 4, "delivery": LONG_BACKOFF}
    await node.create(TRIGGER, spec)
    await node.send([event(n) for n in range(300)])
    await sink.wait(260)

    async def is_waiting():
        status = await node.status("t")
        return status["state"] == "running" and status["in_flight"] == 0

    await until(is_waiting)
    if restarts:
        await commit_acks(node)
        await restart(node)
        await until(is_waiting)
    await node.request("PUT", TRIGGER, spec | {"sink": sink.url + "/new"}, expect=200)

    assert await finish(node) == []
    assert (len(ids(sink.at("/"))), len(ids(sink.at("/new")))) == (260, 300)


@pytest.mark.parametrize(
    ("status", "end"),
    [(401, "recovery"), (500, "change"), pytest.param(401, "restart", marks=pytest.mark.slow)],
)
async def test_a_backlog_is_held_while_the_sink_refuses_everything(node, sink, status, end):
    valid, accepted = {"Bearer new"}, []

    def respond(delivery):
        if delivery.headers["authorization"] not in valid:
            return status
        accepted.append(delivery)
        return 204

    sink.respond = respond
    spec = {"sink": sink.url, "max_in_flight": 8, "delivery": HOLD | {"retry": 0}, "auth": {"bearer": "old"}}
    await node.create(TRIGGER, spec)
    await node.send([event(n) for n in range(400)])
    await until(lambda: is_holding(node))
    assert "holds its events" in await node.levee("status"), "the cluster stays healthy"
    assert len(sink.received) < 50

    if end == "restart":
        await restart(node)
        await until(lambda: is_holding(node))
    if end == "change":
        await node.request("PUT", TRIGGER, spec | {"auth": {"bearer": "new"}}, expect=200)
    else:
        valid.add("Bearer old")

    assert await finish(node) == [] and len(ids(accepted)) == 400
    assert not await is_holding(node)


@pytest.mark.parametrize("count", [1, 20])
async def test_held_events_become_dead_letters_once_the_sink_accepts_another(node, sink, count):
    sink.respond = lambda delivery: 400 if int(delivery.id) < count else 204
    await node.create(TRIGGER, {"sink": sink.url, "delivery": HOLD})
    await node.send([event(n) for n in range(count)])
    await until(lambda: is_holding(node))
    assert await node.messages("DEAD_orders") == []
    good = iter(range(count, 100_000))

    async def are_dead():
        await node.send(event(next(good)))
        return len(await node.messages("DEAD_orders")) >= count

    await until(are_dead)
    assert sorted(int(letter["headers"]["ce-id"]) for letter in await finish(node)) == list(range(count))


async def test_a_failed_transform_and_an_invalid_reply_are_neither_held_nor_retried(node, sink):
    sink.respond = lambda _: web.Response(headers={"ce-specversion": "1.0"})
    await node.create(TRIGGER, {"sink": sink.url, "transform": ".data += 1", "delivery": HOLD})

    await node.send([event(1, data=1), event(2, data={})])

    assert len(await finish(node)) == 2 and len(sink.received) == 1


async def test_a_refused_reply_is_published_again_without_calling_the_sink(node, sink):
    headers = {f"ce-{name}": value for name, value in event("reply", "billed").items()}
    sink.respond = lambda _: web.Response(headers=headers)
    streams = (await node.nats()).jetstream(timeout=60)
    config = (await streams.stream_info("BUS_orders")).config
    await streams.update_stream(config.evolve(max_msgs=1, discard="new"))
    await node.create(TRIGGER, {"sink": sink.url, "filters": [{"exact": {"id": "1"}}]})
    await node.send(event(1))

    async def is_refused():
        return "reply was not stored" in (await node.status("t")).get("last_error", {}).get("error", "")

    await until(is_refused)
    await streams.update_stream(config)

    assert (await node.messages("BUS_orders", 2))[1]["headers"]["ce-id"] == "reply"
    assert len(sink.received) == 1


async def test_events_that_a_transform_drops_use_up_no_probes(node, sink):
    sink.respond = lambda delivery: 204 if delivery.id == "6" else 400
    spec = {"sink": sink.url, "max_in_flight": 1, "transform": 'select(.type != "noise")', "delivery": HOLD}
    await node.create(TRIGGER, spec)

    await node.send([event(n, "noise" if n > 6 else "order") for n in range(40)])

    await until(lambda: 6 in ids(sink.received))


async def test_a_purge_removes_held_events(node, sink):
    sink.respond = lambda delivery: 204 if delivery.id == "good" else 400
    await node.create(TRIGGER, {"sink": sink.url, "delivery": HOLD})
    await node.send([event(n) for n in range(6)])
    await until(lambda: is_holding(node))

    await (await node.nats()).jetstream(timeout=60).purge_stream("BUS_orders")

    async def is_released():
        return not await is_holding(node)

    await until(is_released)
    await node.send(event("good"))
    assert await finish(node) == [] and sink.received[-1].id == "good"
    assert "warning" not in await node.status("t")


@pytest.mark.parametrize("status", [429, 503])
async def test_a_throttled_backlog_slows_down_and_uses_up_no_attempt(node, sink, status):
    running = 0

    async def function(_):
        nonlocal running
        if running >= 2:
            return status
        running += 1
        await asyncio.sleep(0.01)
        running -= 1
        return 204

    sink.respond = function
    await node.send([event(n) for n in range(300)])

    await node.create(TRIGGER, {"sink": sink.url, "from": "all", "delivery": HOLD | {"retry": 0}})

    assert await finish(node) == [] and len(ids(sink.received)) == 300
    assert len(sink.received) < 600


@pytest.mark.parametrize("status", [403, 408])
async def test_a_response_about_the_sink_uses_up_no_attempt_although_others_succeed(node, sink, status):
    def refusals():
        return sum(delivery.id == "unlucky" for delivery in sink.received)

    sink.respond = lambda delivery: status if delivery.id == "unlucky" and refusals() <= 6 else 204
    await node.create(TRIGGER, {"sink": sink.url, "delivery": HOLD | {"retry": 0}})
    await node.send(event("unlucky"))

    async def is_accepted():
        await node.send(event(len(sink.received)))
        return refusals() > 6

    await until(is_accepted)
    assert await finish(node) == []


@pytest.mark.parametrize("status", [403, 502, 504])
async def test_an_event_that_blocks_its_key_becomes_a_dead_letter_or_is_reported(node, sink, status):
    sink.respond = lambda delivery: status if delivery.id == "bad" else 204
    await node.create(TRIGGER, {"sink": sink.url, "order": "key", "delivery": HOLD | {"retry": 0}})
    await node.send([event("bad", partitionkey="k"), event("next", partitionkey="k")])

    async def is_noticed():
        await node.send(event(len(sink.received), partitionkey="other"))
        if status == 403:
            return "keeps refusing the event with sequence 1" in (await node.status("t")).get("failing", "")
        return any(delivery.id == "next" for delivery in sink.received)

    await until(is_noticed)
    sink.respond = lambda _: 204

    assert len(await finish(node)) == (status != 403)
    assert "keeps refusing" not in (await node.status("t")).get("failing", "")


async def test_a_response_about_the_event_needs_no_proof(node, sink):
    sink.respond = lambda _: 422
    await node.create(TRIGGER, {"sink": sink.url, "delivery": HOLD})

    await node.send(event(1))

    assert len(await finish(node)) == len(sink.received) == 1


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_redrive_of_invalid_letters_leaves_slots_for_valid_events(node, sink, restarts):
    sink.respond = lambda delivery: 400 if int(delivery.id) < 400 else 204
    await node.create(TRIGGER, {"sink": sink.url, "delivery": {"onOutage": "deadLetter"}})
    await node.send([event(n) for n in range(400)])
    await node.messages("DEAD_orders", 400)
    await node.request("PUT", TRIGGER, {"sink": sink.url, "delivery": HOLD}, expect=200)

    await node.levee("redrive", "DEAD_orders")
    if restarts:
        await consumer_has(node, lambda info, _: info["num_ack_pending"] == 400)
        await commit_acks(node)
        await restart(node)
    await node.send([event(n) for n in range(400, 420)])

    await until(lambda: ids(sink.received) >= set(range(400, 420)))
    valid = iter(range(420, 100_000))

    async def are_dead_again():
        await node.send(event(next(valid)))
        return len(await node.messages("DEAD_orders")) == 400

    await until(are_dead_again)


async def limit_bus(node, **limits):
    streams = (await node.nats()).jetstream(timeout=60)
    await streams.update_stream((await streams.stream_info("BUS_orders")).config.evolve(**limits))


async def dead_ids(node, count):
    return sorted(int(letter["headers"]["ce-id"]) for letter in await node.messages("DEAD_orders", count))


async def bus_shrinks_to(node, count):
    streams = (await node.nats()).jetstream(timeout=60)

    async def has_shrunk():
        return (await streams.stream_info("BUS_orders")).state.messages == count

    # A stream's timer also wakes by itself after a minute.
    await until(has_shrunk, timeout=45)


@pytest.mark.parametrize("limit", ["max_msgs", "max_msgs_per_subject"])
async def test_a_burst_beyond_a_limit_loses_no_event_of_a_failing_or_a_working_trigger(node, sink, limit):
    sink.respond = lambda delivery: 204 if delivery.path == "/up" else 401
    await limit_bus(node, **{limit: 30})
    await node.create(TRIGGER, {"sink": sink.url})
    await node.create(TRIGGER + "up", {"sink": sink.url + "/up"})
    await node.create(TRIGGER + "idle", {"sink": sink.url, "filters": [{"exact": {"type": "other"}}]})

    await node.send([event(n) for n in range(400)])

    await bus_shrinks_to(node, 30)
    assert await dead_ids(node, 370) == list(range(370))
    await until(lambda: len(ids(sink.at("/up"))) == 400)
    failed = len(sink.received)
    sink.respond = lambda _: 204
    await until(lambda: ids(sink.received[failed:]) == set(range(370, 400)))


async def test_a_downtime_beyond_max_age_loses_no_held_event(node, sink):
    sink.respond = lambda _: 401
    await limit_bus(node, max_age=2, duplicate_window=1)
    await node.create(TRIGGER, {"sink": sink.url})
    await node.send([event(n) for n in range(10)])

    node.kill()
    await asyncio.sleep(2)
    node.start()
    await node.ready()

    await bus_shrinks_to(node, 0)
    assert await dead_ids(node, 10) == list(range(10))


async def test_a_failing_trigger_saves_all_expired_events_of_one_key(node, sink):
    sink.respond = lambda _: 401
    streams = (await node.nats()).jetstream(timeout=60)
    await limit_bus(node, allow_msg_ttl=True)
    await node.create(TRIGGER, {"sink": sink.url, "order": "key"})

    for n in range(100):
        headers = {f"ce-{name}": value for name, value in event(n, partitionkey="k").items()}
        await streams.publish("bus.orders.order", b"", headers=headers | {"Nats-TTL": "1s"})

    assert await dead_ids(node, 100) == list(range(100))
    await bus_shrinks_to(node, 0)


async def test_a_limit_does_not_wait_for_messages_on_subjects_that_a_trigger_does_not_read(node, sink):
    streams = (await node.nats()).jetstream(timeout=60)
    subjects = (await streams.stream_info("BUS_orders")).config.subjects
    await node.create(TRIGGER, {"sink": sink.url})
    await limit_bus(node, max_msgs=1, subjects=[*subjects, "other"])
    await node.send(event(0))
    await sink.wait(1)

    for _ in range(5):
        await streams.publish("other", b"")

    await bus_shrinks_to(node, 1)


@pytest.mark.parametrize("state", ["paused", "suspended"])
async def test_a_trigger_that_delivers_nothing_saves_its_events_from_a_limit(node, sink, state):
    async def is_stopped():
        return (await node.status("t"))["state"] == state

    await limit_bus(node, max_msgs=10)
    await node.create(TRIGGER, {"sink": sink.url})
    if state == "paused":
        pause = b'{"pause_until": "2100-01-01T00:00:00Z"}'
        await (await node.nats()).request("$JS.API.CONSUMER.PAUSE.BUS_orders.trigger:orders:t", pause, 60)
    else:
        await node.reload(gateway="")
    await until(is_stopped)

    await node.send([event(n) for n in range(20)])

    assert await dead_ids(node, 10) == list(range(10))
    await bus_shrinks_to(node, 10)
    assert not sink.received
    await node.reload()
    await node.request("PUT", TRIGGER, {"sink": sink.url}, expect=200)
    assert ids(await sink.wait(10)) == set(range(10, 20))


@pytest.mark.slow
async def test_a_slow_trigger_saves_the_events_that_it_cannot_deliver_in_time(node, sink):
    released = asyncio.Event()

    async def respond(_):
        await released.wait()
        return 204

    sink.respond = respond
    await limit_bus(node, max_age=1, duplicate_window=1)
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 1, "delivery": {"timeout": "10m"}})

    await node.send([event(n) for n in range(5)])

    letters = await node.messages("DEAD_orders", 4)
    released.set()
    assert sorted(letter["headers"]["ce-id"] for letter in letters) == ["1", "2", "3", "4"]


@pytest.mark.parametrize(
    "respond",
    [lambda _: 401, lambda _: 500, lambda _: web.Response(status=429, headers={"retry-after": "3600"})],
    ids=["rejected", "in a backoff", "paused"],
)
@pytest.mark.parametrize(
    ("limit", "saved"), [({"max_msgs": 400}, 300), ({"max_age": 5}, 700)], ids=["max_msgs", "max_age"]
)
@pytest.mark.slow
async def test_held_events_become_dead_letters_before_a_limit_removes_them(node, sink, respond, limit, saved):
    sink.respond = respond
    streams = (await node.nats()).jetstream(timeout=60)
    config = (await streams.stream_info("BUS_orders")).config
    await streams.update_stream(config.evolve(duplicate_window=1, **limit))
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 4, "delivery": LONG_BACKOFF})

    await node.send([event(n) for n in range(700)])

    assert await dead_ids(node, saved) == list(range(saved))


async def test_a_backlog_near_a_limit_is_delivered_to_a_sink_that_works(node, sink):
    streams = (await node.nats()).jetstream(timeout=60)
    await streams.update_stream((await streams.stream_info("BUS_orders")).config.evolve(max_msgs=500))
    await node.send([event(n) for n in range(500)])

    await node.create(TRIGGER, {"sink": sink.url, "from": "all"})

    await until(lambda: len(ids(sink.received)) == 500)
    assert await node.messages("DEAD_orders") == []


async def assert_that_an_outage_makes_no_dead_letters(node, sink, limit, delivery):
    """Sends 20 events on 20 subjects. The sink recovers once the trigger has checked the limits."""
    sink.respond = lambda _: 500
    streams = (await node.nats()).jetstream(timeout=60)
    await streams.update_stream((await streams.stream_info("BUS_orders")).config.evolve(**limit))
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 1, "delivery": delivery})
    await node.send([event(n) | {"type": f"created.k{n}"} for n in range(20)])
    await until(lambda: sink.received)
    # Nothing shows a check that finds nothing, and there is one every two seconds.
    await asyncio.sleep(5)
    failed = len(sink.received)

    sink.respond = lambda _: 204

    assert await node.messages("DEAD_orders") == []
    await until(lambda: len(ids(sink.received[failed:])) == 20)


async def test_a_limit_per_subject_makes_no_dead_letters_of_events_on_other_subjects(node, sink):
    await assert_that_an_outage_makes_no_dead_letters(node, sink, {"max_msgs_per_subject": 10}, HOLD)


async def test_a_trigger_that_does_not_hold_keeps_the_retries_of_events_near_a_limit(node, sink):
    delivery = {"onOutage": "deadLetter", "retry": 100, "backoffPolicy": "linear", "backoffDelay": "200ms"}
    await assert_that_an_outage_makes_no_dead_letters(node, sink, {"max_msgs": 20}, delivery)


async def test_an_outage_keeps_the_order_of_a_key_by_default(node, sink):
    sink.respond = lambda _: 401
    await node.create(TRIGGER, {"sink": sink.url, "order": "key"})
    await node.send([event(n, partitionkey="4711") for n in range(2)])
    await until(lambda: is_holding(node))
    assert ids(sink.received) == {0}

    sink.respond = lambda _: 204

    await until(lambda: 1 in ids(sink.received))
    assert await node.messages("DEAD_orders") == []
