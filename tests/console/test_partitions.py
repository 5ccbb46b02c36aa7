"""A partitioned stream and a Kafka group in the console."""

import asyncio
import subprocess

from pages import act, button, fact, fill, rows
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
    await expect(rows(page, "Streams").locator("td")).to_contain_text(["S", "Healthy", "60", "3 partitions"])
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
