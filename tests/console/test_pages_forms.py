"""Creating and editing consumers, buckets and triggers."""

from pages import act, button, fact, go, refused, rows, submit
from playwright.async_api import expect
from support.harness import event


async def test_a_consumer_is_created_and_edited(node, page):
    await node.api.create_stream("S", "s.*")
    await node.api.create_stream("DEAD", "dead.*")
    for subject in ["s.a", "s.a", "s.b", "s.c"]:
        await node.api.publish(subject)
    await page.goto(node.console + "#/consumers")

    async def config():
        return (await node.api.jetstream("CONSUMER.INFO.S.worker"))["config"]

    fields = {"Stream": "S", "Name": "worker", "Subjects": "s.a s.b", "Start at": "2", "Ack wait": "1m"}
    await refused(page, "Create consumer", {**fields, "Start at": "soon"}, "Start at must be")
    await act(page, "Create consumer", {**fields, "Dead-letter subject": "dead.s"})
    await expect(fact(page, "Lag")).to_have_text("2")
    created = await config()
    assert (created["ack_wait"], created["metadata"]["levee.dead_letter"]) == (60 * 10**9, "dead.s")

    await button(page, "Edit").click()
    meanwhile = {"stream_name": "S", "config": {**created, "max_batch": 7}}
    await node.api.jetstream("CONSUMER.CREATE.S.worker", meanwhile)
    await submit(page, {"Subjects": "s.c", "Maximum deliveries": "5"}, confirm="worker")
    await expect(fact(page, "Subjects")).to_have_text("s.c")
    del created["filter_subjects"]
    assert await config() == {**created, "filter_subject": "s.c", "max_deliver": 5, "max_batch": 7}

    await go(page, "Consumers")
    await refused(page, "Create consumer", {"Stream": "S", "Name": "worker"}, "already exists")


async def test_options_are_kept_and_changed_singly(node, page):
    async def options(endpoint, body=None):
        stored = (await node.api.jetstream(endpoint, body))["config"]["metadata"]
        return {key.removeprefix("levee."): stored[key] for key in stored if key.startswith("levee.")}

    await page.goto(node.console + "#/streams")
    fields = {"Name": "S", "Subjects": "s", "Compression": "zstd", "Republishing": "confirmed"}
    await act(page, "Create stream", fields)
    kept = {"compression": "zstd", "republish": "confirmed"}
    assert await options("STREAM.UPDATE.S", {"name": "S", "subjects": ["s"]}) == kept

    await button(page, "Edit").click()
    await node.levee("option", "set", "S", "compression=s2", "--no-context")
    await submit(page, {"Republishing": "not set", "Leader tags": "az:1"}, confirm="S")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert await options("STREAM.INFO.S") == {"compression": "s2", "leader_tags": "az:1"}

    await node.api.create_stream("DEAD", "dead")
    await node.api.create_consumer("S", "C", metadata={"levee.dead_letter": "dead"})
    await page.goto(node.console + "#/consumers/S/C")
    await expect(fact(page, "Lag")).to_have_text("0")
    await act(page, "Edit", {"Dead-letter subject": ""}, confirm="C")
    assert await options("CONSUMER.INFO.S.C") == {}


async def test_buckets_are_created_and_edited_as_clients_expect_them(node, page, nats):
    js = (await nats(node)).jetstream(timeout=60)
    await page.goto(node.console + "#/buckets")

    await refused(page, "Create bucket", {"Name": "a.b"}, "consists of letters")
    await refused(page, "Create bucket", {"Name": "flags", "History": "65"}, "History must be 1 to 64")
    await act(page, "Create bucket", {"Name": "flags", "History": "5"})
    bucket = await js.key_value("flags")
    await bucket.put("color", b"red")
    await expect(rows(page, "Keys")).to_contain_text(["colorred"])
    await act(page, "Edit bucket", {"TTL": "90s"}, confirm="flags")
    status = await bucket.status()
    assert (status.history, status.ttl, status.stream_info.config.num_replicas) == (5, 90, 1)

    await go(page, "Buckets")
    await button(page, "Objects").click()
    await act(page, "Create bucket", {"Name": "files"})
    await act(page, "Edit bucket", {"Description": "scans"})
    store = await js.object_store("files")
    for content in [b"old", b"new"]:
        await store.put("a", content)
    assert ((await store.get("a")).data, (await store.status()).description) == (b"new", "scans")


async def test_a_trigger_is_created_edited_and_deleted(node, page, sink):
    path = "/v1/buses/orders/triggers/billing"
    await node.create("/v1/buses/orders")
    await page.goto(node.console + "#/events")
    fields = {"Name": "billing", "Sink": sink.url, "Filters": '[{"exact": {"type": "order.paid"}}]'}

    await refused(page, "Create trigger", {**fields, "Filters": "{"}, "Filters must be a JSON list")
    await refused(page, "Create trigger", {**fields, "Sink": "bus:none"}, "no such bus")
    delivery = {"Retries": "0", "During an outage": "Make dead letters"}
    await act(page, "Create trigger", {**fields, **delivery, "Start at": "1"})
    await refused(page, "Create trigger", fields, "already has a trigger of this name")

    await button(page, "Edit billing").click()
    await node.request("PUT", path, {**await node.get(path), "auth": {"bearer": "s3cret"}}, expect=200)
    await submit(page, {"Filters": '[{"exact": {"type": "order.sent"}}]'})
    await expect(page.get_by_text("Saved billing.")).to_be_visible()
    await node.send([event("a", "order.paid"), event("b", "order.sent")])
    (delivery,) = await sink.wait(1)
    assert (delivery.id, delivery.headers["authorization"]) == ("b", "Bearer s3cret")
    assert (await node.get(path))["delivery"] == {"retry": 0, "onOutage": "deadLetter"}

    await act(page, "Delete billing", confirm="billing")
    await expect(page.get_by_text("No triggers")).to_be_visible()
