"""What happened to an event, and sending it again by a resend or a redrive."""

import asyncio
import json

import pytest
from aiohttp import web
from support.harness import basic, event, until

BUS = "/v1/buses/orders"
TRIGGERS = BUS + "/triggers/"
on_both_kinds = pytest.mark.parametrize("node", [("plain", "http"), ("partitioned", "http")], indirect=True)


async def record(node):
    await node.request("PUT", BUS, await node.get(BUS) | {"attempts": {}}, expect=200)


async def traced(node, id, headers=None, **expected):
    """The event, once each named trigger has this outcome and these statuses."""

    async def current():
        [found] = (await node.get(f"{BUS}/trace?id={id}", headers))["events"]
        seen = {
            name: (one["outcome"], *(attempt.get("status") for attempt in one["attempts"]))
            for name, one in found["triggers"].items()
        }
        return expected.items() <= seen.items() and found

    return await until(current)


async def stored(node, stream):
    async with await node.nats() as client:
        return (await client.jetstream(timeout=60).stream_info(stream)).state.messages


@on_both_kinds
@pytest.mark.usefixtures("without_hold")
async def test_each_outcome_is_shown_and_one_sink_gets_the_event_again(node, sink):
    def respond(delivery):
        text = f"key=in-query {delivery.headers.get('authorization')}" + "." * 1000
        return web.Response(status=200 if delivery.path == "/good" else 503, text=text)

    sink.respond = respond
    await record(node)
    for name, spec in {
        "good": {},
        "dead": {"delivery": {"retry": 1, "backoffDelay": "10ms"}, "auth": {"bearer": "hush-hush"}},
        "slow": {"delivery": {"backoffDelay": "10m"}},
        "other": {"filters": [{"exact": {"type": "other"}}]},
    }.items():
        await node.create(TRIGGERS + name, {"sink": f"{sink.url}/{name}?key=in-query", **spec})
    await node.send(event("a b"))

    outcomes = {"good": ("delivered", 200), "slow": ("waiting", 503), "other": ("filtered",)}
    found = await traced(node, "a%20b", dead=("dead", 503, 503), **outcomes)
    response = found["triggers"]["dead"]["attempts"][0]["response"]
    assert response == "key=[redacted] Bearer [redacted]".ljust(256, ".")
    recorded = json.dumps([found, await node.messages("ATTEMPTS_orders")])
    assert "hush" not in recorded and "in-query" not in recorded
    assert "Bearer [redacted]" in await node.levee("trace", "orders", "a b")

    sink.respond = lambda _: 204
    assert "sends the event again" in await node.levee("trace", "orders", "a b", "--resend", "dead")
    assert "has not finished" in await node.levee("trace", "orders", "a b", "--resend", "slow")
    await node.request("POST", TRIGGERS + "other/resend", found["position"], expect=409)
    await node.request("POST", TRIGGERS + "good/resend", found["position"] | {"seq": 9}, expect=404)

    await traced(node, "a%20b", dead=("delivered", 503, 503, 204), **outcomes)
    assert "0 redriven, 1 already redriven" in await node.levee("redrive", "DEAD_orders")
    assert [await stored(node, name) for name in ("BUS_orders", "DEAD_orders")] == [1, 0]


async def test_an_event_is_found_without_a_record(node, sink):
    await node.create(TRIGGERS + "t", {"sink": sink.url})
    await node.send([event(1), event(2), event(2, source="/other")])

    await traced(node, 1, t=("unrecorded",))
    await traced(node, "2&source=/other", t=("unrecorded",))
    assert "--source" in await node.levee("trace", "orders", "2", "--resend", "t", expect=1)
    for query in ("id=3", "id=1&before=2020-01-01T00:00:00Z"):
        assert await node.get(f"{BUS}/trace?{query}") == {
            "events": [],
            "recording": False,
            "truncated": False,
        }


async def test_the_stream_of_attempts_belongs_to_its_bus_and_delays_no_delivery(node, sink):
    js = (await node.nats()).jetstream(timeout=60)
    await js.add_stream(name="ATTEMPTS_orders")
    await node.request("PUT", BUS, {"attempts": {}}, expect=409)
    await js.delete_stream("ATTEMPTS_orders")
    await node.request("PUT", BUS, {"attempts": {"max_bytes": -1}}, expect=400)
    await record(node)
    await node.request("PUT", BUS, {"attempts": {"max_age": "1m", "max_bytes": 1 << 20}}, expect=200)
    config = (await js.stream_info("ATTEMPTS_orders")).config
    assert (config.max_age, config.max_bytes) == (60, 1 << 20)
    assert "streams" not in json.loads(await node.levee("export", "--json"))

    await js.update_stream(config, max_msg_size=1)
    await node.create(TRIGGERS + "t", {"sink": sink.url})
    await node.send(event(1))
    await sink.wait(1)
    await until(lambda: "1 attempts were not recorded" in node.log.read_text())

    await node.request("DELETE", BUS, expect=204)
    assert await js.streams_info() == []


async def test_a_trace_shows_only_what_the_user_may_read(start, sink):
    rights = {
        "admin": {"publish": ">"},
        "sender": {"publish": "bus.>"},
        "reader": {"publish": "$JS.API.STREAM.MSG.GET.BUS_orders"},
        "denied": {"subscribe": {"deny": "bus.orders.order.>"}},
    }
    users = [{"user": user, "password": "pw", "permissions": one} for user, one in rights.items()]
    node, admin = await start(top=f"authorization {{ users: {json.dumps(users)} }}"), basic("admin")
    await node.create(BUS, {"attempts": {}}, admin)
    await node.create(TRIGGERS + "t", {"sink": sink.url}, admin)
    await node.send(event(1), headers=admin)
    position = (await traced(node, 1, admin, t=("delivered", 204)))["position"]

    await node.request("GET", BUS + "/trace?id=1", headers=basic("sender"), expect=403)
    assert (await traced(node, 1, basic("reader")))["triggers"] == {}
    assert (await node.get(BUS + "/trace?id=1", basic("denied")))["events"] == []
    for user, status in {"reader": 403, "denied": 404}.items():
        await node.request("POST", TRIGGERS + "t/resend", position, basic(user), expect=status)


@on_both_kinds
@pytest.mark.usefixtures("without_hold")
async def test_a_redrive_adds_nothing_to_the_bus_unless_the_original_is_gone(node, sink):
    sink.respond = lambda _: 400
    await record(node)
    await node.create(TRIGGERS + "t", {"sink": sink.url})
    await node.send(event(1))
    await traced(node, 1, t=("dead", 400))

    assert await node.levee("redrive", "DEAD_orders") == "1 redriven, 0 already redriven, 0 skipped\n"

    await traced(node, 1, t=("dead", 400, 400))
    assert [await stored(node, name) for name in ("BUS_orders", "DEAD_orders")] == [1, 1]

    sink.respond = lambda _: 204
    await (await node.nats()).jetstream(timeout=60).purge_stream("BUS_orders")
    assert "type" not in await traced(node, 1, t=("dead", 400, 400))
    assert "pass --yes" in await node.levee("redrive", "DEAD_orders", expect=1)
    output = await node.levee("redrive", "DEAD_orders", "--yes")
    assert all(part in output for part in ("Kafka groups, subscribers", "1 redriven", "1 of them published"))
    assert [delivery.id for delivery in await sink.wait(3)] == ["1"] * 3


@pytest.mark.parametrize("transform", [{}, {"transform": ".data = 1"}], ids=["unchanged", "transformed"])
async def test_each_resend_reaches_a_bus_or_a_stream_within_the_duplicate_window(node, transform):
    await record(node)
    await node.create("/v1/buses/audit")
    await (await node.nats()).jetstream(timeout=60).add_stream(name="OUT", subjects=["out"])
    await node.create(TRIGGERS + "bus", {"sink": "bus:audit"} | transform)
    await node.create(TRIGGERS + "subject", {"sink": "subject:out"} | transform)
    await node.send(event(1))

    for count in (1, 2, 3):
        delivered = ("delivered", *[None] * count)
        await traced(node, 1, bus=delivered, subject=delivered)
        assert [await stored(node, name) for name in ("BUS_audit", "OUT")] == [count, count]
        for trigger in ("bus", "subject"):
            assert "sends the event again" in await node.levee("trace", "orders", "1", "--resend", trigger)


async def test_a_returned_event_survives_when_its_trigger_skips_others(node, sink):
    client = await node.nats()

    async def consumer(operation, **body):
        subject = f"$JS.API.CONSUMER.{operation}.BUS_orders.trigger:orders:t"
        assert b'"error"' not in (await client.request(subject, json.dumps(body).encode(), timeout=60)).data

    await node.create(TRIGGERS + "t", {"sink": sink.url})
    await node.send(event(1))
    position = (await traced(node, 1, t=("unrecorded",)))["position"]
    await consumer("PAUSE", pause_until="2100-01-01T00:00:00Z")
    await node.send(event(2))
    await node.request("POST", TRIGGERS + "t/resend", position, expect=202)

    await consumer("RESET", seq=3)

    await consumer("PAUSE")
    assert [delivery.id for delivery in await sink.wait(2)] == ["1", "1"]


@on_both_kinds
@pytest.mark.usefixtures("without_hold")
async def test_an_erasure_takes_the_attempts_and_dead_letters_of_its_events_and_keeps_the_others(node, sink):
    sink.respond = lambda delivery: web.Response(status=400, text=f"refused {delivery.headers['ce-type']}")
    await record(node)
    await node.create(TRIGGERS + "t", {"sink": sink.url, "delivery": {"retry": 0}})
    # Attempts with the same id share a subject, and so usually a message.
    await asyncio.gather(*(node.send(event("1", type=name, source=f"/{name}")) for name in ("ann", "bob")))

    async def recorded(stream):
        return json.dumps(await node.messages(stream))

    async def has_both():
        attempts = await recorded("ATTEMPTS_orders")
        return (
            "refused ann" in attempts and "refused bob" in attempts and await stored(node, "DEAD_orders") == 2
        )

    await until(has_both)

    receipt = await node.levee("erase", "BUS_orders", "--subject", "bus.orders.ann", "--yes")

    assert "DEAD_orders: dead letters from bus.orders.ann: 1 removed" in receipt
    attempts = await recorded("ATTEMPTS_orders")
    assert "refused ann" not in attempts and "refused bob" in attempts
    assert [await stored(node, name) for name in ("BUS_orders", "DEAD_orders")] == [1, 1]
