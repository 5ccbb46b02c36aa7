"""The operator's main jobs, in Chromium against three servers."""

import json
import re

import pytest
from aiohttp import web
from pages import act, button, fact, fill, first_column, go, log_in, region, rows
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import event, until


async def test_create_publish_find_replay_and_lose_the_leader(start, page, nats):
    nodes = await start(3)
    await page.goto(nodes[0].console)
    await expect(fact(page, "Servers online")).to_have_text("3 of 3")

    await go(page, "Streams")
    await act(page, "Create stream", {"Name": "ORDERS", "Subjects": "orders.>"})
    await expect(rows(page, "Replicas")).to_have_count(3)

    await page.get_by_role("link", name="Browse messages").click()
    for number, area in enumerate(["us", "eu", "us", "eu"], 1):
        message = {"Subject": f"orders.{area}", "Headers": f"Order: {number}", "Payload": f'{{"n":{number}}}'}
        await act(page, "Publish", message)
    await expect(first_column(page, "Messages")).to_have_text(["4", "3", "2", "1"])

    await fill(page, {"Subject": "*.eu"})
    await button(page, "Show").click()
    await expect(first_column(page, "Messages")).to_have_text(["4", "2"])
    await page.get_by_role("link", name="2", exact=True).click()
    await expect(region(page, "Payload")).to_have_text('{ "n": 2 }')
    await expect(fact(page, "Order")).to_have_text("2")

    await act(page, "Replay from here", {"Consumer name": "audit", "Subject filter": ""})
    await expect(fact(page, "Lag")).to_have_text("3")
    js = (await nats(nodes[0])).jetstream(timeout=60)
    replayed = await (await js.pull_subscribe_bind("audit", "ORDERS")).fetch(1, timeout=60)
    assert json.loads(replayed[0].data) == {"n": 2}

    leader = (await js.stream_info("ORDERS")).cluster.leader
    survivor = next(node for node in nodes if node.name != leader)
    await page.goto(survivor.console)
    await expect(fact(page, "Servers online")).to_have_text("3 of 3")
    next(node for node in nodes if node.name == leader).kill()
    await expect(region(page, "Problems")).to_contain_text(f"server {leader} is offline")
    await expect(rows(page, "Servers").first).to_contain_text(f"{leader}Offline")
    await expect(rows(page, "Servers").locator("td:nth-child(6):text-is('1')")).to_have_count(1)
    await page.get_by_role("link", name="LeveeServerDown").first.click()
    await expect(region(page, "Runbook")).to_contain_text("levee status")
    await go(page, "Streams")
    await expect(rows(page, "Streams")).to_contain_text(["At risk"])


async def test_the_consumers_of_a_stream_that_is_down_are_unknown(start, page):
    first, second, third = await start(3)
    api = first.api
    await api.create_stream("ALONE", "alone", placement={"tags": ["az:3"]})
    await api.create_stream("SHARED", "shared", num_replicas=3)
    for stream in ("ALONE", "SHARED"):
        await api.create_consumer(stream, "C")

    async def shows(lags, unavailable):
        listed = await api.get("consumers")
        found = {one["stream_name"]: one["lag"] for one in listed["items"]}
        return (found, listed["unavailable"]) == (lags, unavailable)

    await until(lambda: shows({"ALONE": 0, "SHARED": 0}, []))
    third.kill()
    await until(lambda: shows({"SHARED": 0}, ["ALONE"]))
    await api.get("workers", stream="ALONE", consumer="C", expect=503)
    assert (await api.get("accounts"))["unavailable"] == ["ALONE"]
    main = page.get_by_role("main")
    for view in ("consumers/ALONE", "consumers/ALONE/C"):
        await page.goto(f"{first.console}#/{view}")
        await expect(main).to_contain_text("unavailable")
        await expect(main.get_by_text("Unknown", exact=True)).to_be_visible()

    second.kill()
    await until(lambda: shows({"SHARED": None}, ["ALONE", "SHARED"]))
    await page.goto(first.console + "#/consumers")
    await expect(rows(page, "Consumers").locator(".statuses")).to_have_text(["Unknown"])


async def test_a_dead_letter_of_a_trigger_is_redriven(start, page, sink):
    # A trigger forgets its last error when its leader moves.
    nodes = await start(3, levee="balance_leaders: false")
    sink.respond = lambda delivery: 400
    await nodes[0].create("/v1/buses/orders")
    trigger = {"sink": sink.url, "filters": [{"exact": {"type": "order.created"}}]}
    trigger["delivery"] = {"onOutage": "deadLetter"}
    await nodes[0].create("/v1/buses/orders/triggers/billing", trigger)
    await nodes[0].send(event("a", data={"total": 7}))
    await nodes[0].send(event("b", "order.paid"))

    await page.goto(nodes[1].console)
    await go(page, "Events")
    await expect(rows(page, "Triggers").get_by_text("Failing")).to_be_visible()
    await expect(rows(page, "Triggers").locator("td:nth-child(6)")).to_contain_text("400")
    await expect(rows(page, "Triggers").get_by_title("its events become dead letters")).to_be_visible()
    await page.get_by_role("link", name="Test filters").click()
    await expect(page.get_by_label("Test against")).to_have_value("orders")
    await button(page, "Test").click()
    await expect(first_column(page, "Tested events")).to_have_text(["No match", "Match"])

    await go(page, "Events", "Dead letters", "DEAD_orders", "1")
    await expect(fact(page, "type")).to_have_text("order.created")
    await expect(region(page, "Payload")).to_have_text('{ "total": 7 }')
    sink.respond = lambda delivery: 204
    await act(page, "Redrive 1")

    await expect(page.get_by_text("No dead letters")).to_be_visible()
    assert [delivery.id for delivery in await sink.wait(2)] == ["a", "a"]


async def test_a_failed_event_is_traced_and_sent_again(start, page, sink):
    node = await start()
    sink.respond = lambda delivery: web.Response(status=422, text="no such customer")
    await node.create("/v1/buses/orders", {"attempts": {}})
    await node.create("/v1/buses/orders/triggers/billing", {"sink": sink.url})
    await node.send(event("order 7/1"))

    await page.goto(node.console)
    await go(page, "Events", "Trace an event")
    await page.get_by_label("Event id").fill("order 7/1")
    await button(page, "Trace").click()
    await expect(rows(page, "Outcomes")).to_contain_text(["Dead letter"])
    sink.respond = lambda delivery: 204
    await act(page, "Send again to billing")

    await expect(rows(page, "Outcomes")).to_contain_text(["Delivered"])
    await expect(rows(page, "Attempts")).to_contain_text(["no such customer", "Delivered204"])
    assert [delivery.id for delivery in sink.received] == ["order%207/1"] * 2


async def test_a_leader_steps_down_and_a_server_is_drained(start, page):
    nodes = await start(3)
    api = nodes[0].api
    await api.create_stream("R3", "r3", num_replicas=3)
    await api.create_stream("R1", "r1")

    async def leader(stream):
        return (await api.get("stream", name=stream))["cluster"].get("leader")

    async def led_elsewhere(stream, before):
        return await leader(stream) not in (None, "", before)

    await page.goto(nodes[0].console + "#/streams/R3")
    await expect(rows(page, "Replicas").filter(has_text="Current")).to_have_count(2)
    before = await until(lambda: leader("R3"))
    await act(page, "Step down")
    await until(lambda: led_elsewhere("R3", before))

    await go(page, "Overview")
    holder = await until(lambda: leader("R1"))
    await act(page, f"Drain {holder}", confirm=holder)
    await until(lambda: led_elsewhere("R1", holder))


async def test_a_user_sees_nothing_of_another_account(start, page, nats):
    nodes = await start(3, top=ACCOUNTS)
    for user, word in [("ann", "shop"), ("bob", "vault")]:
        js = (await nats(nodes[1], user, name=f"{word}-app")).jetstream(timeout=60)
        await js.add_stream(name=word, subjects=[f"{word}.>"], num_replicas=3)
        await js.add_stream(name=f"DEAD_{word}", subjects=[f"dead.{word}"], num_replicas=1)
        await js.publish(f"{word}.1", b"private")
        await js.add_consumer(word, durable_name=f"{word}-reader")
        await js.create_key_value(bucket=f"{word}-settings")
    main = page.get_by_role("main")

    await page.goto(nodes[1].console + "#/messages/vault?seq=1")
    await expect(main.get_by_label("Password")).to_be_visible()
    await log_in(page, "bob")
    await expect(region(page, "Payload")).to_have_text("private")
    await button(page, "Log out").click()
    await log_in(page, "ann")

    await expect(main.get_by_text("Not found")).to_have_count(2)
    await expect(main).not_to_contain_text("private")
    for view in ["streams", "messages", "consumers", "buckets", "events/dead", "clients"]:
        await page.goto(f"{nodes[1].console}#/{view}")
        await page.reload()
        await expect(main).to_contain_text("shop")
        content = await page.content()
        assert not any(word in content for word in ["vault", "BANK", "bob"]), view
    for view in ["streams/vault?account=BANK", "consumers/vault/vault-reader?account=BANK"]:
        await page.goto(f"{nodes[1].console}#/{view}")
        await page.reload()
        await expect(main).to_contain_text("Not found")

    # An operator sees every account's streams, but would act in its own account.
    await button(page, "Log out").click()
    await log_in(page, "ops")
    await go(page, "Streams", "vault")
    await expect(button(page, "Purge")).to_have_attribute("title", "This needs a user of the account BANK.")
    await expect(button(page, "Purge")).to_be_disabled()


@pytest.mark.slow
async def test_charts_open_with_what_happened_before_and_a_watch_spans_servers(start, page, nats):
    nodes = await start(3, levee="balance_leaders: false")
    api, client = nodes[0].api, await nats(nodes[1])
    await api.create_stream("S", "s", num_replicas=3)
    await api.create_consumer("S", "worker")
    for _ in range(7):
        await api.publish("s")

    watch = await api.post("watch", {"subject": "core"})

    async def is_watched():
        await client.publish("core")
        return (await api.get("watch", id=watch["id"]))["messages"]

    async def is_sampled():
        points = (await api.get("history/stream", stream="S", consumer="worker"))["points"]
        return points and points[-1]["num_pending"] == 7

    await until(is_watched)
    await until(is_sampled)

    def legend(title):
        return page.get_by_role("figure", name=title).locator("b")

    await page.goto(nodes[2].console + "#/consumers/S/worker")
    await expect(legend("Backlog")).to_have_text(["7", "0"])
    # A rate takes two samples, and this page gets only one report.
    await page.route("**/api/overview", lambda route: route.abort())
    await page.route("**/api/overview", lambda route: route.continue_(), times=1)
    await go(page, "Overview")
    await expect(legend("Message rate")).to_have_text([re.compile(r"\d/s")] * 2)
    assert len((await api.get("history/servers"))["servers"]) == 3

    leader = (await api.get("stream", name="S"))["cluster"]["leader"]
    next(node for node in nodes if node.name == leader).kill()
    await page.goto(next(node for node in nodes if node.name != leader).console + "#/streams/S")
    await expect(legend("Message count")).to_have_text("7")
