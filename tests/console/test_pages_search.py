"""Searching, decoding and exporting messages, and watching core subjects."""

import asyncio
import json
from pathlib import Path

from pages import act, button, fact, fill, first_column, go, region, rows, submit
from playwright.async_api import expect

PROTO = """
syntax = "proto3";
package shop.v1;
import "google/protobuf/timestamp.proto";
option go_package = "example.com/shop;shop"; // a comment
message Line { string sku = 1; float weight = 2; }
message Order {
  enum State { NEW = 0; PAID = 1; }
  reserved 12 to 14;
  uint64 id = 1;
  State state = 2 [deprecated = true];
  repeated Line lines = 3;
  repeated sint32 changes = 4;
  map<string, int32> stock = 5;
  oneof payer { string name = 6; bytes token = 7; }
  google.protobuf.Timestamp at = 8;
}
service Shop { rpc Put(Order) returns (Line) {} }
"""
# From `protoc --encode`.
PROTOBUF = bytes.fromhex(
    "08ffffffffffffffffff0110011a080a016115cdcccc3d1a030a0162220201042a160a095f5f70726f746f5f5f"
    "10fbffffffffffffffff01320b3c696d67207372633d783e420c0880e2cfaa061080cab5ee01"
)
AVSC = {
    "type": "record",
    "name": "Order",
    "namespace": "shop",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "state", "type": {"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}},
        {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "tags", "type": {"type": "map", "values": {"type": "array", "items": "double"}}},
        {"name": "next", "type": ["null", "Order"]},
    ],
}
# From fastavro and msgpack-python.
AVRO = bytes.fromhex("ffffffffffffffffff010202fbf0a1abfef96202026102000000000000f83f00000202000200000000")
AVRO_FILE = (
    b'Obj\x01\x04\x14avro.codec\x08null\x16avro.schema\x10"string"\x000123456789abcdef'
    b"\x04\x08\x02x\x02y0123456789abcdef"
)
MESSAGEPACK = bytes.fromhex(
    "85a26964cfffffffffffffffff0793c0c3cb3ff8000000000000a3726177c401ffa26174d6ff6553f100a165d40561"
)
CONFLUENT = b"\x00\x00\x00\x00\x07"


async def exported(page):
    async with page.expect_download() as download:
        await button(page, "Export").click()
    return [json.loads(line) for line in Path(await (await download.value).path()).read_text().splitlines()]


async def test_a_search_finds_headers_and_payloads_and_exports_them_whole(node, page, nats):
    await node.api.create_stream("S", "s.*")
    js = (await nats(node)).jetstream(timeout=60)
    large = b"x" * 100_000 + b" Needle"
    await js.publish("s.a", b"a <b>needle</b>", headers={"Tenant": "acme"})
    await js.publish("s.b", b"hay", headers={"Tenant": "ACME-eu"})
    await js.publish("s.b", large, headers={"Owner": "acme"})
    shown = first_column(page, "Messages")
    await page.goto(node.console + "#/messages/S")

    async def search(payload="", name="", value="", **more):
        fields = {"Payload contains": payload, "Header name": name, "Header value contains": value}
        await fill(page, {**fields, **more})
        await button(page, "Search").click()

    await search(name="tenant", value="acme")
    await expect(shown).to_have_text(["2", "1"])
    await search(value="acme", Subject="s.b")
    await expect(shown).to_have_text(["3", "2"])
    await search(payload="needle", name="Missing", Subject="")
    await expect(page.get_by_text("No message matches")).to_be_visible()
    await search(name="Tenant: acme")
    await expect(page.get_by_role("alert")).to_contain_text("a name has no colon")
    await search(payload="NEEDLE", **{"Start at": "Oldest"})
    await expect(shown).to_have_text(["1", "3"])
    await expect(page.get_by_role("status", name="Search")).to_have_text("Finished: 2 matches")

    lines = await exported(page)
    assert [line["data"].encode() for line in lines] == [b"a <b>needle</b>", large]
    assert lines[0]["headers"] == [["Tenant", "acme"]]


async def test_a_text_is_found_in_any_case_and_behind_the_escapes_of_json(node):
    await node.api.create_stream("S", "s")
    escaped = json.dumps({"name": "Müller 🌊", "path": 'a/"b"'}).replace("/", "\\/")
    for payload in [escaped, "MÜLLER", r'"M\\u00fcller"', "Muller \\ud83c \\u+0fc \\"]:
        await node.api.publish("s", payload)

    for text, seqs in {"Müller": [1, 2], "LER 🌊": [1], 'a/"b"': [1], "u00fc": [1, 3], "ü": [1, 2]}.items():
        found = await node.api.get("messages", stream="S", payload=text)
        assert [message["seq"] for message in found["messages"]] == seqs, text


async def test_messages_are_filtered_by_their_fields(node, page):
    await node.api.create_stream("S", "s")
    orders = [
        {"total": 100, "customer": {"lastName": "Müller"}, "id": 2**63 + 1, "paid": True},
        {
            "total": 100.5,
            "customer": {"lastName": "O'Neil*"},
            "id": 2**63,
            "line_items": [{"n": 1}, {"n": -3}],
        },
        {"total": "120"},
    ]
    for payload in [*map(json.dumps, orders), "total > 100"]:
        await node.api.publish("s", payload)
    event = {"ce-specversion": "1.0", "ce-id": "1", "ce-source": "/shop", "ce-type": "paid"}
    await node.api.publish("s", '{"total": 5000000000}', headers=list(event.items()))
    await page.goto(node.console + "#/messages/S?from=all")

    async def search(condition):
        await fill(page, {"Fields match": condition})
        await button(page, "Search").click()

    # No two neighbors have the same result, so each check waits for its own.
    for condition, seqs in {
        "total > 100": "25",
        "total>=100 and total<100.25": "1",
        "customer.lastName = 'O''Neil*'": "2",
        "customer.lastName LIKE 'Mü%' OR total = \"120\"": "13",
        "customer.lastName LIKE '%*'": "2",
        f"id = {2**63 + 1}": "1",
        "line_items.n < -2": "2",
        "total != 100": "235",
        "total NOT IN (100, 100.5)": "35",
        "NOT EXISTS total OR (paid = true AND total IN (1, 100))": "14",
        json.dumps({"cesql": "type = 'paid'"}): "5",
    }.items():
        await search(condition)
        await expect(first_column(page, "Messages"), condition).to_have_text(list(seqs))
    for condition, error in {
        "total >": "needs a number at its end",
        "name = Müller": "a text in quotes, true, false or null at character 8",
        "a = 1 AND b = 2 OR c = 3": "Use parentheses",
        '{"regex": "x"}': "the dialects are",
    }.items():
        await search(condition)
        await expect(page.get_by_role("alert")).to_contain_text(error)

    await node.api.publish("s", json.dumps({"text": "a" * 10_000}))
    costly = json.dumps([{"data": {"text": [{"wildcard": "*" + "a" * 200 + "b"}]}}])
    refusal = await node.api.get("messages", 400, stream="S", filters=costly)
    assert "too much work on message 6" in refusal["detail"]


async def test_a_long_search_pauses(node, page, nats):
    await node.api.create_stream("S", "s")
    client = await nats(node)
    for _ in range(200):
        await client.publish("s", b"needle")
    await client.jetstream().publish("s", b"needle", timeout=60)
    status, held = page.get_by_role("status", name="Search"), asyncio.Queue()
    await page.route(lambda url: "payload=needle" in url, held.put_nowait, times=1)
    await page.goto(node.console + "#/messages/S?payload=needle")
    first = await asyncio.wait_for(held.get(), 60)

    await page.evaluate(
        "() => { const now = performance.now.bind(performance); performance.now = () => now() + 30000 }"
    )
    await first.continue_()

    await expect(status).to_contain_text("Paused after 30 s: 200 matches")
    await button(page, "Continue").click()
    await expect(status).to_have_text("Finished: 201 matches")


async def test_a_search_is_canceled_continues_and_stops_at_its_limit(node, page, nats):
    await node.api.create_stream("S", "s")
    client = await nats(node)
    for _ in range(1009):
        await client.publish("s", b"needle")
    await client.jetstream().publish("s", b"needle", timeout=60)
    status, held = page.get_by_role("status", name="Search"), asyncio.Queue()
    # The search's first request has no position, and its second is held.
    await page.route(lambda url: "payload=needle&from=" in url, held.put_nowait, times=1)

    await page.goto(node.console + "#/messages/S?payload=needle")
    await expect(status).to_have_text("Searching: 200 matches in 19% of the messages")
    await asyncio.wait_for(held.get(), 60)
    async with page.expect_event("requestfailed", lambda request: "payload=needle" in request.url):
        await button(page, "Cancel").click()
    await expect(status).to_have_text("Canceled: 200 matches in 19% of the messages")

    await button(page, "Continue").click()
    await expect(status).to_contain_text("Stopped at the limit: 1,000 matches")
    assert [line["seq"] for line in await exported(page)] == list(range(11, 1011))
    await button(page, "Search the rest").click()
    await expect(status).to_have_text("Finished: 10 matches")
    await expect(first_column(page, "Messages")).to_have_text([str(seq) for seq in range(10, 0, -1)])


async def test_binary_formats_are_decoded(node, page, nats):
    await node.api.create_stream("S", "s")
    js = (await nats(node)).jetstream(timeout=60)
    # The last two claim 2^32 items of MessagePack and 2^40 of Avro.
    payloads = [PROTOBUF, CONFLUENT + b"\x00" + PROTOBUF, PROTOBUF[:-1], AVRO, CONFLUENT + AVRO, AVRO_FILE]
    for payload in [*payloads, b"\xdd\xff\xff\xff\xff", b"\x80\x80\x80\x80\x80\x40"]:
        await js.publish("s", payload)
    await js.publish("s", MESSAGEPACK, headers={"Content-Type": "application/x-msgpack"})

    async def show(seq, view=None):
        await page.get_by_role("link", name=str(seq), exact=True).click()
        await expect(page.get_by_role("heading", name=f"Message {seq}")).to_be_visible()
        if view:
            await button(page, view).click()
            await expect(button(page, view)).to_have_attribute("aria-pressed", "true")

    async def decoded(containing):
        await expect(region(page, "Payload")).to_contain_text(containing)
        return json.loads(await region(page, "Payload").inner_text())

    await page.goto(node.console + "#/messages/S")
    await show(9)
    assert await decoded("extension") == {
        "id": 2**64 - 1,
        "7": [None, True, 1.5],
        "raw": "/w==",
        "at": "2023-11-14T22:13:20.000Z",
        "e": {"extension": 5, "data": "YQ=="},
    }
    await show(7, "MessagePack")
    await expect(region(page, "Details")).to_contain_text("cannot be shown as MessagePack")

    await show(1, "Protobuf")
    raw = await decoded('"6"')
    assert (raw["1"], raw["3"][1], raw["6"]) == (2**64 - 1, {"1": "b"}, "<img src=x>")
    await button(page, "Set schema").click()
    await submit(page, {"Schema": "message A {\n  reserved 1 }"})
    await expect(page.get_by_role("alert")).to_have_text("Line 2: expected “;”, and found “}”.")
    await submit(page, {"Schema": PROTO})
    await expect(page.get_by_role("dialog")).to_have_count(0)
    await fill(page, {"Message type": "shop.v1.Order"})
    order = {
        "id": 2**64 - 1,
        "state": "PAID",
        "lines": [{"sku": "a", "weight": 0.1}, {"sku": "b"}],
        "changes": [-1, 2],
        "stock": {"__proto__": -5},
        "name": "<img src=x>",
        "at": "2023-11-14T22:13:20.5Z",
    }
    assert await decoded("PAID") == order
    await expect(page.locator("main img")).to_have_count(0)
    await page.reload()
    await expect(rows(page, "Messages").last).to_contain_text('"state":"PAID"')
    lines = await exported(page)
    assert [line.get("decoded") for line in lines[:3]] == [order, order, None]
    assert lines[2]["decode_error"] == "It ends within a value."

    await show(6, "Avro")
    assert await decoded("y") == ["x", "y"]
    await act(page, "Set schema", {"Schema": json.dumps(AVSC)})
    inner = {"id": 1, "state": "NEW", "total": "0.00", "at": "1970-01-01T00:00:00Z", "tags": {}, "next": None}
    outer = {"id": -(2**63), "state": "PAID", "total": "-0.05", "at": "2023-11-14T22:13:20.12Z"}
    for seq in [4, 5]:
        await show(seq)
        assert await decoded("PAID") == {**outer, "tags": {"a": [1.5]}, "next": inner}
    await act(page, "Edit schema", {"Schema": '{"type": "array", "items": "null"}'})
    await show(8)
    await expect(region(page, "Details")).to_contain_text("more values than")


async def test_a_small_payload_that_would_decode_to_a_huge_one_is_refused(node, page, nats):
    await node.api.create_stream("S", "s")
    js = (await nats(node)).jetstream(timeout=60)
    enum = {"type": "enum", "name": "E", "symbols": ["x" * 50_000]}
    cases = [
        # Each map is the key of the next, and each array claims 65,535 items.
        ("msgpack", b"\x81" * 40 + b"\xc0" * 41, "JSON would be longer"),
        ("msgpack", b"\xdc\xff\xff" * 30_000, "levels deep"),
        # An array of 8,000 times the same long symbol.
        ("avro", b"\x80\x7d" + b"\x00" * 8_001, "JSON would be longer"),
    ]
    for kind, payload, _ in cases:
        await js.publish("s", payload, headers={"Content-Type": f"application/{kind}"})

    await page.goto(node.console + "#/messages/S")
    for seq, (kind, _, cause) in enumerate(cases, start=1):
        await page.get_by_role("link", name=str(seq), exact=True).click()
        await expect(page.get_by_role("heading", name=f"Message {seq}")).to_be_visible()
        if kind == "avro":
            await act(page, "Set schema", {"Schema": json.dumps({"type": "array", "items": enum})})
        await expect(region(page, "Details")).to_contain_text(cause)


async def test_a_core_subject_is_watched_until_it_is_stopped(node, page, nats):
    client = await nats(node)
    await page.goto(node.console)
    await go(page, "Watch")

    await fill(page, {"Subject": "a..b"})
    await button(page, "Start").click()
    await expect(page.get_by_role("alert")).to_contain_text("subject")
    await fill(page, {"Subject": "sensors.>"})
    await button(page, "Start").click()
    await expect(page.get_by_text("Waiting for messages")).to_be_visible()
    await client.publish("other", b"unwanted")
    await client.publish("sensors.1", b"<img src=x>", reply="answer.here", headers={"Unit": "C"})
    await page.get_by_role("link", name="<img src=x>").click()
    await expect(fact(page, "Reply to")).to_have_text("answer.here")
    await expect(fact(page, "Unit")).to_have_text("C")

    await node.restart()
    await expect(page.get_by_text("The subscription was interrupted")).to_be_visible()
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()
    await (await nats(node)).publish("sensors.2", b"after")
    await expect(first_column(page, "Messages")).to_have_text(["2", "1"])
    assert [line["subject"] for line in await exported(page)] == ["sensors.1", "sensors.2"]

    async with page.expect_response(lambda response: response.request.method == "DELETE") as ended:
        await button(page, "Stop").click()
    assert (await ended.value).status == 204
