"""An action says what it will do, and reports success only if it had that effect."""

import json
import re

import pytest
from pages import act, button, fact, fill, go, refused, rows, submit
from playwright.async_api import expect
from support.harness import TIMEOUT, until

SECOND = 10**9
PARTITIONED = {"levee.partitions": "3", "levee.key": "token:2"}


@pytest.mark.parametrize("metadata", [{}, PARTITIONED], ids=["plain", "partitioned"])
async def test_a_purge_counts_what_goes_and_what_stays(node, page, metadata):
    await node.api.create_stream("S", "s.*", metadata=metadata)
    for key in "aabbbcccc":
        await node.api.publish(f"s.{key}")
    dialog = page.get_by_role("dialog")
    preview = dialog.get_by_role("status")
    await page.goto(node.console + "#/streams/S")
    await button(page, "Purge").click()
    await expect(preview).to_have_text("This deletes 9 messages from S, and keeps 0.")

    await fill(dialog, {"Only this subject": "s.typo", "Name to confirm": "S"})
    await expect(preview).to_have_text("No message in S matches s.typo.")
    await expect(button(dialog, "Purge")).to_be_disabled()
    if not metadata:
        await fill(dialog, {"Only this subject": "s.c", "Keep the newest": "3"})
        await expect(preview).to_have_text("This deletes 1 message from S, and keeps 8.")
        await fill(dialog, {"Keep the newest": ""})
    await fill(dialog, {"Only this subject": "s.b"})
    await expect(preview).to_have_text("This deletes 3 messages from S, and keeps 6.")
    await submit(page)

    await expect(page.get_by_text("Purged 3 messages from S.")).to_be_visible()
    await expect(fact(page, "Messages")).to_have_text("6")


async def test_a_form_says_what_overrides_a_field(node, page):
    await node.api.create_stream("S", "s", metadata={"levee.consumer.max_deliver": "9"})
    await node.api.create_consumer(
        "S", "C", backoff=[SECOND], max_deliver=7, metadata={"levee.max_deliver": "3"}
    )
    dialog = page.get_by_role("dialog")
    ack_wait, deliveries = (
        dialog.get_by_label(label, exact=True) for label in ["Ack wait", "Maximum deliveries"]
    )
    await page.goto(node.console + "#/consumers/S/C")
    await button(page, "Edit").click()

    for field, reason in [(ack_wait, "backoff overrides it"), (deliveries, "overrides it with 3")]:
        await expect(field).to_be_disabled()
        await expect(field).to_have_accessible_description(re.compile(reason))
    await fill(dialog, {"Delivery limit": ""})
    await expect(deliveries).to_be_enabled()
    await expect(deliveries).to_have_accessible_description(re.compile("stream’s option .* sets it to 9"))

    await button(dialog, "JSON").click()
    config = json.loads(await dialog.get_by_label("Configuration").input_value())
    await submit(page, {"Configuration": json.dumps(config | {"ack_wait": 5 * SECOND})})
    await expect(dialog.get_by_role("alert")).to_contain_text("“Ack wait” would have no effect")


@pytest.mark.parametrize("metadata", [{}, PARTITIONED], ids=["plain", "partitioned"])
async def test_a_publish_to_a_stream_reaches_no_other(node, page, metadata):
    await node.api.create_stream("LOGS", "logs.*", metadata=metadata)
    await node.api.create_stream("JOBS", "jobs.*")
    await page.goto(node.console + "#/messages/LOGS")

    await refused(page, "Publish", {"Subject": "jobs.1"}, 'the stream LOGS does not capture "jobs.1"')
    await act(page, "Publish", {"Subject": "logs.1"})

    infos = [await node.api.jetstream(f"STREAM.INFO.{name}") for name in ["LOGS", "JOBS"]]
    assert [info["state"]["messages"] for info in infos] == [1, 0]


async def test_what_exists_is_not_created_again(node, page):
    for view, action, fields, what in [
        ("streams", "Create stream", {"Name": "S", "Subjects": "s"}, "stream S"),
        ("consumers", "Create consumer", {"Stream": "S", "Name": "C"}, "consumer C"),
        ("buckets", "Create bucket", {"Name": "flags"}, "bucket flags"),
        ("buckets?kind=object", "Create bucket", {"Name": "files"}, "bucket files"),
    ]:
        await page.goto(f"{node.console}#/{view}")
        await act(page, action, fields)
        await page.goto(f"{node.console}#/{view}")
        await refused(page, action, fields, f"The {what} already exists.")


@pytest.mark.parametrize(("kind", "empty"), [("kv", "No key-value buckets"), ("object", "No object stores")])
async def test_a_bucket_is_deleted_on_its_page(node, page, kind, empty):
    await page.goto(f"{node.console}#/buckets?kind={kind}")
    await act(page, "Create bucket", {"Name": "old"})

    await act(page, "Delete bucket", confirm="old")

    await expect(page.get_by_text(empty)).to_be_visible()


async def test_each_redriven_letter_has_one_result(node, page, nats):
    await node.api.create_stream("S", "s", max_age=3600 * SECOND)
    await node.api.create_stream("DEAD", "dead")
    await node.api.create_consumer("S", "C", metadata={"levee.dead_letter": "dead"})
    worker = await (await nats(node)).jetstream(timeout=TIMEOUT).pull_subscribe_bind("C", "S")
    for count in (1, 2):
        await node.api.publish("s")
        await (await worker.fetch(1, TIMEOUT))[0].term()
        await node.messages("DEAD", count)

    async def info():
        return await node.api.jetstream("CONSUMER.INFO.S.C")

    async def is_settled():
        return (await info())["num_ack_pending"] == 0

    await until(is_settled)
    await node.api.jetstream("STREAM.MSG.DELETE.S", {"seq": 2})
    await page.goto(node.console + "#/events/dead/DEAD")

    await button(page, "Redrive these 2").click()
    await submit(page)
    await expect(rows(page, "Results")).to_contain_text(
        [
            "1Redriven, and kept here: no worker has finished",
            "2Not redriven: its original is no longer stored",
        ]
    )
    await submit(page, {"Send to": "Every consumer of the subject"})
    await expect(page.get_by_text("Redrove 2 dead letters. Kept here: 1.")).to_be_visible()

    await act(page, "Redrive 1")
    await expect(page.get_by_text(re.compile("^Already redriven, and not sent again: 1."))).to_be_visible()
    assert (await info())["num_pending"] == 2


async def test_a_conflict_shows_the_value_of_the_other_client(node, page, nats):
    bucket = await (await nats(node)).jetstream(timeout=TIMEOUT).create_key_value(bucket="flags", history=5)
    await bucket.put("color", b"red")
    dialog = page.get_by_role("dialog")
    await page.goto(node.console + "#/buckets/kv/flags?key=color")
    await button(page, "Edit").click()
    await bucket.put("color", b"green")

    await submit(page, {"Value": "blue"})
    await expect(dialog.get_by_role("alert")).to_contain_text("color has changed since you opened it")
    await expect(fact(dialog, "Current value")).to_have_text("green")
    assert (await bucket.get("color")).value == b"green"

    await submit(page)
    await expect(dialog).to_have_count(0)
    assert (await bucket.get("color")).value == b"blue"


async def test_forms_take_commas_and_a_short_maximum_age(node, page):
    async def config(endpoint="STREAM.INFO.S"):
        return (await node.api.jetstream(endpoint))["config"]

    await page.goto(node.console + "#/streams")
    await act(page, "Create stream", {"Name": "S", "Subjects": "a.>,b.>"})
    await act(page, "Edit", {"Maximum age": "1m"}, confirm="S")
    stream = await config()
    assert (stream["subjects"], stream["max_age"]) == (["a.>", "b.>"], 60 * SECOND)

    await node.api.jetstream("STREAM.UPDATE.S", stream | {"subjects": ["a.>", "b.>", "x,y"]})
    await expect(fact(page, "Subjects")).to_contain_text("x,y")
    await act(page, "Edit", {"Subjects": "a.>, b.> x,y c"})
    assert (await config())["subjects"] == ["a.>", "b.>", "x,y", "c"]

    await go(page, "Consumers")
    await act(page, "Create consumer", {"Stream": "S", "Name": "C", "Subjects": "a.1,b.1"})
    assert (await config("CONSUMER.INFO.S.C"))["filter_subjects"] == ["a.1", "b.1"]
