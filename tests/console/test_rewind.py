"""Resetting a consumer to a time or a sequence, in the pages and with `levee rewind`."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from pages import act, button, fact, fill, refused
from playwright.async_api import expect
from support.harness import TIMEOUT, until

PARTITIONED = {"levee.partitions": "3", "levee.key": "token:2"}


async def publish(api, *payloads):
    """Returns the time of the first message."""
    acks = [await api.publish(f"s.{payload}", payload) for payload in payloads]
    return (await api.get("message", stream=acks[0]["stream"], seq=acks[0]["seq"]))["time"]


async def drain(client, count):
    """Acknowledges the consumer's messages, which must be that many, and returns their payloads."""
    js = client.jetstream(timeout=TIMEOUT)
    assert (await js.consumer_info("S", "C")).num_pending == count
    worker, payloads = await js.pull_subscribe_bind("C", "S"), []
    while len(payloads) < count:
        (message,) = await worker.fetch(1, TIMEOUT)
        await message.ack_sync(TIMEOUT)
        payloads.append(message.data.decode())
    await worker.unsubscribe()
    return "".join(sorted(payloads))


@pytest.mark.parametrize("metadata", [{}, PARTITIONED], ids=["plain", "partitioned"])
async def test_a_consumer_is_rewound_to_a_time(start, page, nats, metadata):
    node, other, _ = await start(3)
    await node.api.create_stream("S", "s.*", num_replicas=3, metadata=metadata)
    await node.api.create_consumer("S", "C")
    await publish(node.api, *"abcdef")
    time, client = await publish(node.api, *"ghijk"), await nats(node)
    await drain(client, 11)

    await page.goto(other.console + "#/consumers/S/C")
    await act(page, "Reset", {"Continue at": time}, confirm="C")
    await expect(page.get_by_text("It has 5 messages to deliver.")).to_be_visible()
    assert await drain(client, 5) == "ghijk"

    printed = await other.levee("rewind", "S", "C", "--to", time)
    assert printed == f"Rewound consumer C of stream S to {time}. It has 5 messages to deliver.\n"
    assert await drain(client, 5) == "ghijk"

    await act(page, "Reset", {"Continue at": "1h"}, confirm="C")
    await expect(fact(page, "Undelivered")).to_have_text("11")
    # The consumer is now behind that time, and must skip nothing.
    report = json.loads(await node.levee("rewind", "S", "C", "--to", time, "--json"))
    assert report == {"stream": "S", "consumer": "C", "to": time, "num_pending": 11}
    assert await drain(client, 11) == "abcdefghijk"


async def test_a_time_without_a_zone_is_the_browsers(node, browser, nats):
    await node.api.create_stream("S", "s.*")
    await node.api.create_consumer("S", "C")
    await publish(node.api, "a")
    await drain(await nats(node), 1)
    # In UTC, this is still to come.
    local = (datetime.now(UTC) + timedelta(hours=8)).strftime("%Y-%m-%d %H:%M")

    async with await browser.new_context(timezone_id="Asia/Tokyo") as context:
        page = await context.new_page()
        await page.goto(node.console + "#/consumers/S/C")
        await act(page, "Reset", {"Continue at": local}, confirm="C")
        await expect(fact(page, "Undelivered")).to_have_text("1")


async def test_a_reset_beyond_the_end_is_refused_with_the_range(node, page):
    await node.api.create_stream("S", "s.*")
    await node.api.create_consumer("S", "C")
    await publish(node.api, *"abc")
    await page.goto(node.console + "#/consumers/S/C")

    for position, error in [
        ("20270105", "sequence 20270105 is beyond the stream's end; the valid range is 1 to 4"),
        ("2200-01-05 10:00", "is in the future"),
        ("2026-02-30 10:00", "Continue at must be"),
        ("0", "Continue at must be"),
    ]:
        await refused(page, "Reset", {"Continue at": position}, error, confirm="C")
    await expect(fact(page, "Undelivered")).to_have_text("3")

    await act(page, "Reset", {"Continue at": "4"}, confirm="C")
    await publish(node.api, "d")
    await expect(fact(page, "Undelivered")).to_have_text("1")


@pytest.mark.parametrize("metadata", [{}, PARTITIONED], ids=["plain", "partitioned"])
async def test_the_command_says_why_it_cannot_rewind(node, metadata):
    await node.api.create_stream("S", "s.*", metadata=metadata)
    time = await publish(node.api, "a")
    await node.api.create_consumer("S", "new", deliver_policy="new")
    await node.api.create_consumer("S", "late", deliver_policy="by_start_time", opt_start_time=time)

    for consumer, to, status, error in [
        ("new", "1h", 2, "deliver policy allows no reset"),
        ("late", "1h", 2, f"before the consumer's start, {time}"),
        ("late", "2200-01-01T00:00:00Z", 2, "is in the future"),
        ("late", "noon", 2, "expected a time"),
        ("a.b", "1h", 2, "invalid value 'a.b'"),
        ("none", "1h", 1, "consumer not found"),
    ]:
        assert error in await node.levee("rewind", "S", consumer, "--to", to, expect=status)
    assert "It has 1 message to deliver" in await node.levee("rewind", "S", "late", "--to", time)


async def test_a_rewind_reaches_messages_in_the_object_store(start, nats, tmp_path):
    (tmp_path / "tier").mkdir()
    node = await start(levee=f"tiering {{ url: 'file://{tmp_path}/tier' }}")
    await node.api.create_stream("S", "s.*", metadata={"levee.local_retention": "1KB"})
    await node.api.create_consumer("S", "C", filter_subjects=["s.a", "s.b"])
    await publish(node.api, "a")
    time, client = await publish(node.api, "b"), await nats(node)
    for _ in range(4):
        await node.api.publish("s.filler", "x" * 500_000)
    await drain(client, 2)

    async def is_uploaded():
        return (await node.api.get("stream", name="S"))["tier"]["last_seq"] >= 2

    await until(is_uploaded)
    await node.levee("rewind", "S", "C", "--to", time)

    assert await drain(client, 1) == "b"


@pytest.mark.parametrize("retention", ["interest", "workqueue"])
@pytest.mark.parametrize(
    "metadata", [{}, {"levee.partitions": "2", "levee.key": "token:1"}], ids=["plain", "partitioned"]
)
async def test_a_rewind_delivers_an_exhausted_message_that_the_stream_keeps(node, nats, retention, metadata):
    await node.api.create_stream("S", "s.*", retention=retention, metadata=metadata)
    await node.api.create_consumer("S", "C", max_deliver=1)
    await publish(node.api, "a")
    client = await nats(node)
    js = client.jetstream(timeout=TIMEOUT)
    worker = await js.pull_subscribe_bind("C", "S")
    await (await worker.fetch(1, TIMEOUT))[0].nak()
    await node.api.publish("s.b", "b")
    (message,) = await worker.fetch(1, TIMEOUT)

    async def is_exhausted():
        return (await js.consumer_info("S", "C")).num_ack_pending == 1

    await until(is_exhausted)
    # This moves the ack floor past the exhausted message.
    await message.ack_sync(TIMEOUT)
    await node.levee("rewind", "S", "C", "--to", "0s")

    assert await drain(client, 1) == "a"


@pytest.mark.parametrize(
    ("config", "caveat"),
    [
        ({"max_msgs": 1}, "The stream has no message from before 20"),
        ({"retention": "workqueue"}, "The stream removes acknowledged messages"),
    ],
    ids=["limit", "workqueue"],
)
async def test_a_rewind_says_that_removed_messages_do_not_return(node, page, config, caveat):
    await node.api.create_stream("S", "s.*", **config)
    await node.api.create_consumer("S", "C")
    for _ in range(2):
        await node.api.publish("s.a")
    dialog = page.get_by_role("dialog")
    await page.goto(node.console + "#/consumers/S/C")

    await button(page, "Reset").click()
    await fill(dialog, {"Continue at": "7d"})

    await expect(dialog).to_contain_text(caveat)
    assert caveat in await node.levee("rewind", "S", "C", "--to", "7d")
