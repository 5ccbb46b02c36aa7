"""Events that triggers publish: each is stored once, and none is taken for a duplicate of another."""

import collections

import pytest
from aiohttp import web
from support.harness import event, until

TRIGGERS = "/v1/buses/orders/triggers/"
CREATED = [{"exact": {"type": "order.created"}}]


async def types(node, bus, count):
    return sorted(message["headers"]["ce-type"] for message in await node.messages(f"BUS_{bus}", count))


async def counted(node, trigger, result, count, bus="orders"):
    labels = f'account="$G",bus="{bus}",trigger="{trigger}",result="{result}"'

    async def has_count():
        return f"levee_trigger_events_total{{{labels}}} {count}\n" in await node.metrics()

    await until(has_count)


async def test_transformed_events_with_one_source_and_id_are_all_stored_forwarded_and_signed_apart(
    node, sink
):
    for bus in ("work", "audit"):
        await node.create(f"/v1/buses/{bus}")
    for kind, bus in {"invoice": "work", "shipment": "work", "public": "orders"}.items():
        spec = {"filters": CREATED, "transform": f'.type = "{kind}"', "sink": f"bus:{bus}"}
        await node.create(TRIGGERS + kind, spec)
    await node.create("/v1/buses/work/triggers/audit", {"sink": "bus:audit"})
    signing = {"secrets": ["whsec_c2VjcmV0"]}
    await node.create("/v1/buses/work/triggers/hook", {"sink": sink.url, "signing": signing})

    await node.send(event(1, data={"total": 25}))

    assert await types(node, "orders", 2) == ["order.created", "public"]
    assert await types(node, "work", 2) == await types(node, "audit", 2) == ["invoice", "shipment"]
    assert len({delivery.headers["webhook-id"] for delivery in await sink.wait(2)}) == 2

    # A repeated delivery has the same id.
    await counted(node, "invoice", "delivered", 1)
    client = await node.nats()
    await client.request(
        "$JS.API.CONSUMER.RESET.BUS_orders.trigger:orders:invoice", b'{"seq": 1}', timeout=10
    )
    await node.send(event(2))
    await counted(node, "invoice", "duplicate", 1)
    assert await types(node, "work", 4) == ["invoice", "invoice", "shipment", "shipment"]


async def test_an_unchanged_event_is_a_counted_duplicate_on_a_bus_that_has_it(node):
    await node.create("/v1/buses/twin")
    await node.create(TRIGGERS + "there", {"sink": "bus:twin"})
    await node.create("/v1/buses/twin/triggers/back", {"sink": "bus:orders"})
    await node.create(
        TRIGGERS + "own", {"transform": 'select(.id == "1") | .type = "public"', "sink": "bus:orders"}
    )

    await node.send([event(1), event(2)])

    await counted(node, "back", "duplicate", 3, bus="twin")
    await counted(node, "own", "duplicate", 1)
    await counted(node, "own", "dropped", 1)
    expected = ["order.created", "order.created", "public"]
    assert await types(node, "orders", 3) == await types(node, "twin", 3) == expected


async def test_a_reply_may_keep_the_source_and_id_of_its_cause_and_an_echo_ends(node, sink):
    sink.respond = lambda _: web.Response(
        headers={f"ce-{k}": v for k, v in event(1, "order.checked").items()}
    )
    await node.create(TRIGGERS + "t", {"sink": sink.url})

    await node.send(event(1))

    await counted(node, "t", "delivered", 2)
    assert await types(node, "orders", 2) == ["order.checked", "order.created"]
    assert 'levee_bus_events_total{account="$G",bus="orders",result="duplicate"} 1' in await node.metrics()


@pytest.mark.usefixtures("without_hold")
async def test_each_trigger_has_its_own_dead_letter_even_if_a_bus_drops_it(node, sink):
    sink.respond = lambda _: 400
    await node.create("/v1/buses/failed")
    await node.create("/v1/buses/void", {"transform": "empty"})
    await node.create(TRIGGERS + "copy", {"sink": "bus:failed"})
    for name, bus in {"a": "failed", "b": "failed", "c": "void"}.items():
        spec = {"sink": f"{sink.url}/{name}", "delivery": {"deadLetterSink": f"bus:{bus}"}}
        await node.create(TRIGGERS + name, spec)

    await node.send(event(1))

    stored = [message["headers"] for message in await node.messages("BUS_failed", 3)]
    assert collections.Counter(headers.get("ce-knativeerrorcode") for headers in stored) == {
        None: 1,
        "400": 2,
    }
    await counted(node, "c", "dead_lettered", 1)
    assert [letter["subject"] for letter in await node.messages("DEAD_orders")] == ["dead.orders.c"]


@pytest.mark.usefixtures("without_hold")
async def test_a_redriven_event_is_delivered_or_stays_a_dead_letter(node, sink):
    sink.respond = lambda _: 400
    fresh = {"filters": [{"cesql": "NOT EXISTS knativeerrorcode"}], "sink": sink.url + "/fresh"}
    for name, spec in {"fresh": fresh, "narrowed": {"sink": sink.url}, "deleted": {"sink": sink.url}}.items():
        await node.create(TRIGGERS + name, spec)
    await node.send(event(1))
    await node.messages("DEAD_orders", 3)
    narrowed = {"sink": sink.url, "filters": [{"exact": {"type": "other"}}]}
    await node.request("PUT", TRIGGERS + "narrowed", narrowed, expect=200)
    await node.request("DELETE", TRIGGERS + "deleted", expect=204)
    sink.respond = lambda _: 204

    output = await node.levee("redrive", "DEAD_orders", expect=3)

    await sink.wait(2, "/fresh")
    assert "only its trigger would take it" in output and "filters do not match" in output
    assert "1 redriven, 0 already redriven, 2 skipped" in output
    left = {letter["subject"] for letter in await node.messages("DEAD_orders")}
    assert left == {"dead.orders.deleted", "dead.orders.narrowed"}


@pytest.mark.usefixtures("without_hold")
async def test_an_event_that_a_changed_transform_drops_is_neither_redriven_nor_resent(node, sink):
    sink.respond = lambda _: 400
    await node.create(TRIGGERS + "t", {"sink": sink.url})
    await node.send([event(1, "kept"), event(2)])
    await node.messages("DEAD_orders", 2)
    changed = {"sink": sink.url + "/new", "transform": 'select(.type == "kept")'}
    await node.request("PUT", TRIGGERS + "t", changed, expect=200)
    sink.respond = lambda _: 204

    output = await node.levee("redrive", "DEAD_orders", expect=3)

    assert "transform drops" in output and "1 redriven, 0 already redriven, 1 skipped" in output
    assert [delivery.id for delivery in await sink.wait(1, "/new")] == ["1"]
    assert [letter["headers"]["ce-id"] for letter in await node.messages("DEAD_orders")] == ["2"]
    assert "transform drops" in await node.levee("trace", "orders", "2", "--resend", "t", expect=1)
