"""The counts and states on the pages follow what is stored and who is connected."""

import asyncio
import re

import pytest
from pages import act, first_column, go, log_in, rows
from playwright.async_api import expect
from support.harness import TIMEOUT, until

SIMILAR_USERS = """
    accounts {
      SHOP { users [{ user: ann, password: pw }, { user: joanna, password: pw }] }
      OPS { users [{ user: ops, password: pw }] }
    }
    system_account: OPS
"""


def link(within, name):
    return within.get_by_role("link", name=name, exact=True)


async def test_the_busiest_client_is_found_by_its_rate(start, page, nats):
    first, second, _ = await start(3)
    idle = [await nats(first, name=f"idle-{number}") for number in range(68)]
    # It has the highest total, but is no longer busy.
    for _ in range(20_000):
        await idle[0].publish("old")
    await idle[0].flush(TIMEOUT)
    busy, reader = await nats(second, name="busy"), await nats(second, name="reader")
    await reader.subscribe("new")
    await page.goto(first.console + "#/clients")
    await expect(page.get_by_text("of 70")).to_be_visible()

    async def publish():
        while True:
            await busy.publish("new")
            await asyncio.sleep(0.05)

    publishing = asyncio.create_task(publish())
    try:
        for column, name in [("Published", "busy"), ("Received", "reader")]:
            await link(page, column).click()
            await expect(rows(page, "Clients").first).to_have_text(re.compile(rf"^{name}.*[1-9][\d.]*/s"))
    finally:
        publishing.cancel()
    await link(page, "Client").click()
    await expect(first_column(page, "Clients").first).to_contain_text("busy")


async def test_clients_are_found_by_their_address_and_by_their_exact_user(start, page, nats):
    node = await start(top=SIMILAR_USERS)
    for user, name in [("ann", "till"), ("joanna", "scale"), ("joanna", "ann")]:
        await nats(node, user, name=name)
    clients = first_column(page, "Clients")
    await page.goto(node.console)
    await log_in(page, "ops")

    await go(page, "Accounts", "SHOP")
    await link(rows(page, "Users").first, "Clients").click()
    await expect(clients).to_have_text([re.compile("^till")])

    address = re.search(r"127\.0\.0\.1:\d+", await clients.inner_text())[0]
    await link(page, "Show all").click()
    await expect(clients).to_have_count(3)
    await page.get_by_role("searchbox").fill(address)
    await expect(clients).to_have_text([re.compile("^till")])


@pytest.mark.parametrize("metadata", [{}, {"levee.partitions": "2"}], ids=["plain", "partitioned"])
async def test_the_count_of_dead_letters_survives_a_restart_and_follows_a_redrive(node, page, nats, metadata):
    await node.api.create_stream("S", "s", metadata=metadata)
    await node.api.create_stream("DEAD", "dead", metadata=metadata)
    for name in ["C", "other"]:
        await node.api.create_consumer("S", name, metadata={"levee.dead_letter": "dead"})
    await node.api.publish("s")

    async def take(name):
        worker = await (await nats(node)).jetstream(timeout=TIMEOUT).pull_subscribe_bind(name, "S")
        return (await worker.fetch(1, TIMEOUT))[0]

    async def is_settled():
        return [one["lag"] for one in (await node.api.get("consumers"))["items"]] == [0, 0]

    for name in ["C", "other"]:
        await (await take(name)).term()
    await until(is_settled)
    await node.restart()
    status = page.locator(".page-header .badge")

    await page.goto(node.console + "#/consumers/S/C")
    await expect(status.last).to_have_text("1 dead letter")
    await expect(page.get_by_text("Caught up")).to_have_count(0)
    assert [one["dead_letter_stream"] for one in (await node.api.get("consumers"))["items"]] == ["DEAD"] * 2
    await link(page, "1 dead letter").click()
    await act(page, await rows(page, "Dead letters").get_by_role("button").get_attribute("aria-label"))
    await (await take("C")).ack_sync(TIMEOUT)

    await page.goto(node.console + "#/consumers/S/C")
    await expect(status).to_have_text(["Caught up"])
    await page.goto(node.console + "#/consumers/S/other")
    await expect(status.last).to_have_text("1 dead letter")


async def test_a_stream_that_is_down_names_its_server_and_hides_its_figures(start, page):
    first, _, third = await start(3)
    await first.api.create_stream("ALL", "all", num_replicas=3)
    await first.api.create_stream("LONELY", "lonely", placement={"tags": ["az:3"]})
    await first.api.create_consumer("LONELY", "C")
    await first.api.create_consumer("ALL", "C", metadata={"levee.dead_letter": "lonely"})
    main = page.get_by_role("main")
    await page.goto(first.console + "#/consumers/LONELY")
    await expect(rows(page, "Consumers")).to_have_count(1)

    third.kill()
    await expect(main).to_contain_text("these streams are unavailable: LONELY")
    await expect(main.get_by_text(re.compile("No consumers|Caught up"))).to_have_count(0)
    await page.goto(first.console + "#/consumers/ALL")
    await expect(rows(page, "Consumers")).to_contain_text(["Dead letters unknown"])

    await page.goto(first.console + "#/overview/servers/n3")
    await expect(first_column(page, "Streams")).to_have_text(["LONELY", "ALL"])
    await link(rows(page, "Streams"), "LONELY").click()
    await expect(rows(page, "Replicas")).to_contain_text(["n3Offline"])


async def test_deleted_keys_are_not_counted(node, page, nats):
    js = (await nats(node)).jetstream(timeout=TIMEOUT)
    bucket = await js.create_key_value(bucket="flags", history=5)
    await bucket.put("color", b"red")
    keys = rows(page, "Buckets").locator("td:nth-child(3)")
    await page.goto(node.console + "#/buckets/kv/flags?key=color")

    await act(page, "Delete", confirm="color")
    await go(page, "Buckets")
    await expect(keys).to_have_text("0")
    await bucket.put("color", b"blue")
    await expect(keys).to_have_text("1")

    # The server reads no more than 8 MiB of a bucket.
    for number in range(9):
        await bucket.put(f"large{number}", bytes(10**6))
    await expect(keys).to_have_text("≤ 10")


async def test_a_consumer_that_is_created_again_lacks_the_old_worker(node, page, nats):
    await node.api.create_stream("S", "s")
    await node.api.create_consumer("S", "C")
    await node.api.publish("s")
    worker = await (await nats(node, name="packer")).jetstream(timeout=TIMEOUT).pull_subscribe_bind("C", "S")
    await worker.fetch(1, TIMEOUT)
    await page.goto(node.console + "#/consumers/S/C")
    await expect(rows(page, "Workers")).to_contain_text(["packer"])

    await act(page, "Delete", confirm="C")
    await act(page, "Create consumer", {"Name": "C"})
    await expect(page.locator(".page-header .badge")).to_have_text("No worker")
    await expect(page.get_by_text("No connected client pulls")).to_be_visible()

    await worker.fetch(1, TIMEOUT)
    await expect(rows(page, "Workers")).to_contain_text(["packer"])


@pytest.mark.parametrize("metadata", [{}, {"levee.partitions": "2"}], ids=["plain", "partitioned"])
async def test_a_queue_with_an_exhausted_message_is_not_caught_up(node, page, nats, metadata):
    await node.api.create_stream("S", "s.*", retention="workqueue", metadata=metadata)
    for name in "ab":
        await node.api.create_consumer("S", name, filter_subject=f"s.{name}", max_deliver=1)
    await node.api.publish("s.a")
    worker = await (await nats(node)).jetstream(timeout=TIMEOUT).pull_subscribe_bind("a", "S")
    await (await worker.fetch(1, TIMEOUT))[0].nak()

    for name, status in [("a", "1 exhausted"), ("b", "No worker")]:
        await page.goto(f"{node.console}#/consumers/S/{name}")
        await expect(page.locator(".page-header .badge")).to_have_text([status])
