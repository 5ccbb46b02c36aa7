"""A partitioned stream and a Kafka group in the console."""

import asyncio
import subprocess

import pytest
from pages import act, button, fact, fill, rows, submit
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import free_port

PARTITIONED = {"levee.partitions": "3", "levee.key": "token:2"}


async def read_all(api, **query):
    page = await api.get("messages", stream="S", limit=7, **query)
    found = page["messages"]
    while page["next"]:
        page = await api.get("messages", stream="S", limit=7, **{**query, "from": page["next"]})
        found += page["messages"]
    return found


async def test_a_partitioned_stream_is_one_row_and_is_browsed_whole(start, page, nats):
    node = await start()
    await node.api.create_stream("S", "s.*", metadata=PARTITIONED)
    await node.api.create_consumer("S", "worker")
    js = (await nats(node)).jetstream(timeout=60)
    # Messages of one block share their time.
    await asyncio.gather(*(js.publish(f"s.k{number % 10}", f"old {number}".encode()) for number in range(59)))
    await js.publish("s.ann", b"needle")

    forward, backward = (
        await read_all(node.api),
        await read_all(node.api, direction="backward"),
    )
    assert len({message["data"] for message in forward}) == len(forward) == 60
    assert forward == backward[::-1]
    assert {message["partition"] for message in forward} == {0, 1, 2}
    assert len(await read_all(node.api, subject="s.k3", direction="backward")) == 6
    assert (
        "own sequences" in (await node.api.get("messages", expect=400, stream="S", **{"from": 5}))["detail"]
    )

    await page.goto(node.console + "#/streams")
    await expect(rows(page, "Streams")).to_have_count(1)
    await expect(rows(page, "Streams").locator("td")).to_contain_text(["S", "Working", "60", "3 partitions"])
    await page.get_by_role("link", name="S", exact=True).click()
    await expect(rows(page, "Partitions")).to_have_count(3)
    await page.get_by_role("link", name="1 consumers").click()
    await expect(rows(page, "Consumers")).to_have_count(1)
    await expect(rows(page, "Consumers").locator("td")).to_contain_text(["worker", "S", "60"])

    await page.goto(node.console + "#/messages/S")
    await expect(rows(page, "Messages")).to_have_count(50)
    await button(page, "Older").click()
    await expect(rows(page, "Messages")).to_have_count(10)
    await button(page, "Newer").click()
    await expect(rows(page, "Messages")).to_have_count(50)
    await fill(page, {"Start at": "Newest", "Payload contains": "needle"})
    await button(page, "Search").click()
    needle = forward[-1]
    place = [str(needle["partition"]), str(needle["seq"] - 1), "ann"]
    await expect(rows(page, "Messages").locator("td")).to_contain_text(place)
    await rows(page, "Messages").get_by_role("link").first.click()
    await expect(fact(page, "Subject")).to_have_text("s.ann")


@pytest.mark.slow
async def test_forms_offer_partitions_and_only_what_the_stream_accepts(node, page):
    dialog = page.get_by_role("dialog")
    await page.goto(node.console + "#/streams")
    await button(page, "Create stream").click()
    await expect(dialog.get_by_label("Partitions")).to_be_visible()
    await submit(page, {"Name": "S", "Subjects": "s.*", "Partitions": "3", "Partition key": "token:2"})
    await expect(rows(page, "Partitions")).to_have_count(3)
    stored = [(await node.api.publish(f"s.k{number}"))["stream"] for number in range(20)]

    await page.goto(node.console + "#/consumers/S")
    await button(page, "Create consumer").click()
    await expect(dialog.get_by_label("Acknowledgment").locator("option")).to_have_text(
        ["Each message", "None"]
    )
    await submit(
        page, {"Name": "one", "Partition": "1", "Acknowledgment": "All up to one", "Start at": "last"}
    )
    await expect(fact(page, "Stream")).to_have_text("S~1")
    await node.api.create_consumer("S", "all")
    for stream, name in [("S~1", "one"), ("S", "all")]:
        await page.goto(f"{node.console}#/consumers/{stream}/{name}")
        await button(page, "Reset").click()
        await expect(dialog).to_contain_text("its first unacknowledged message")
        await expect(dialog.get_by_label("Continue at")).to_have_count(int(name == "all"))
        await submit(page, confirm=name)
        await expect(dialog).to_have_count(0)
    await act(page, "Reset", {"Partition": "1", "Continue at": "3"}, confirm="all")
    await expect(fact(page, "Undelivered")).to_have_text("18")

    await page.goto(node.console + "#/streams/S")
    await button(page, "Purge").click()
    await expect(dialog.get_by_label("Keep the newest")).to_be_disabled()
    await submit(page, {"Partition": "1", "Keep the newest": "1"}, confirm="S")
    await expect(fact(page, "Messages")).to_have_text(str(21 - stored.count("S~1")))


@pytest.mark.slow
async def test_dead_letters_in_a_partitioned_stream_are_shown_and_redriven(node, page, nats):
    await node.api.create_stream("S", "s.*")
    await node.api.create_stream("DEAD_S", "dead", metadata={**PARTITIONED, "levee.key": "header:Customer"})
    await node.api.create_consumer("S", "worker", metadata={"levee.dead_letter": "dead"})
    worker = await (await nats(node)).jetstream(timeout=60).pull_subscribe_bind("worker", "S")
    for number in range(6):
        await node.api.publish("s.a", "job", headers=[["Customer", str(number)]])
        await (await worker.fetch(1, timeout=60))[0].term()

    await page.goto(node.console + "#/events/dead/DEAD_S")
    await expect(rows(page, "Dead letters")).to_have_count(6)
    assert (
        len({one["partition"] for one in (await node.api.get("messages", stream="DEAD_S"))["messages"]}) > 1
    )
    await rows(page, "Dead letters").get_by_role("link").first.click()
    await expect(fact(page, "Subject")).to_have_text("dead")
    await act(page, "Redrive these 6")

    await expect(page.get_by_text("No dead letters")).to_be_visible()
    assert len(await worker.fetch(6, timeout=60)) == 6


async def test_a_group_shows_its_lag_by_partition_and_is_reset(start, page):
    address = f"127.0.0.1:{free_port()}"
    node = await start(levee=f"kafka {{ listen: '{address}' }}")
    await node.api.create_stream("S", "s.*", metadata=PARTITIONED)
    for arguments in (
        "-P -t S -p 1",
        "-G billing -X auto.offset.reset=earliest -e S",
        "-P -t S -p 2",
    ):
        command = ["kcat", "-b", address, *arguments.split()]
        await asyncio.to_thread(subprocess.run, command, input=b"a\nb\nc\n", timeout=60, check=True)

    await page.goto(node.console + "#/kafka/groups")
    await page.get_by_role("link", name="billing").click()
    # The third partition has records and no commit.
    await expect(rows(page, "Lag by partition").locator("td:last-child")).to_have_text(["0", "0", "3"])
    await act(page, "Reset offsets", confirm="billing")
    await expect(fact(page, "Lag")).to_have_text("6")
    await act(page, "Reset offsets", {"Continue at": "The latest offset"}, confirm="billing")
    await expect(fact(page, "Lag")).to_have_text("0")

    member = await asyncio.create_subprocess_exec(
        "kcat", "-b", address, "-X", "client.id=till", "-G", "billing", "S"
    )
    try:
        await expect(rows(page, "Members").locator("td")).to_contain_text(["till", "127.0.0.1", "3"])
        await node.api.post("kafka/reset", {"group": "billing", "topic": "S", "to": "all"}, expect=409)
    finally:
        member.kill()
        await member.wait()


async def test_a_group_belongs_to_its_account(start):
    address = f"127.0.0.1:{free_port()}"
    node = await start(top=ACCOUNTS, levee=f"kafka {{ listen: '{address}', no_auth_user: ann }}")
    ann, bob = await node.login("ann"), await node.login("bob")
    await ann.create_stream("S", "s")
    for arguments in ("-P -t S", "-G billing -X auto.offset.reset=earliest -e S"):
        command = ["kcat", "-b", address, *arguments.split()]
        await asyncio.to_thread(subprocess.run, command, input=b"a\n", timeout=60, check=True)

    await bob.get("kafka/group", expect=404, name="billing", account="SHOP")
    await bob.post("kafka/reset", {"group": "billing", "topic": "S", "to": "all"}, expect=404)
    await ann.post(
        "kafka/reset",
        {"group": "billing", "topic": "S", "to": "2020-01-01T00:00:00Z"},
        expect=204,
    )
    assert [position["lag"] for position in (await ann.get("kafka/group", name="billing"))["positions"]] == [
        1
    ]
