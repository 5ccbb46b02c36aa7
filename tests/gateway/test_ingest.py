"""Events and messages in: modes, deduplication, refusals, schemas, rate limits and hooks."""

import asyncio
import datetime
import gzip
import hashlib
import hmac
import json
import time

import standardwebhooks
from openapi_spec_validator import validate
from support.harness import BATCH, STRUCTURED, basic, event, until

BINARY = {"Ce-Specversion": "1.0", "CE-ID": "1", "ce-source": "/shop", "ce-type": "order.created"}


async def test_an_event_is_one_nats_message_in_any_mode_and_is_stored_once(node):
    headers = {**BINARY, "ce-subject": "Euro%20%E2%82%AC", "content-type": "text/plain"}
    first = await node.request("POST", "/v1/buses/orders", b"hello", headers, expect=202)
    again = await node.send(event(1))
    batch = await node.send([event(2, data={"total": 1}), event(3, "a..* b")])
    partly = await node.send([event(3), event(4), event(4)])

    assert first.body == {"stream": "BUS_orders", "seq": 1, "duplicate": False}
    assert (await node.get(first.headers["location"]))["data"] == "hello"
    assert again == {"stream": "BUS_orders", "seq": 1, "duplicate": True}
    assert [(one["seq"], one["duplicate"]) for one in batch["events"]] == [(2, False), (3, False)]
    assert [(one["seq"], one["duplicate"]) for one in partly["events"]] == [(3, True), (4, False), (4, True)]
    assert await node.send([]) == {"events": []}
    streams = (await node.nats()).jetstream()
    stored = [await streams.get_msg("BUS_orders", seq) for seq in (1, 2, 3)]
    assert (stored[0].subject, stored[0].headers["Nats-Msg-Id"]) == ("bus.orders.order.created", "/shop 1")
    assert (stored[1].data, stored[1].headers["ce-datacontenttype"]) == (b'{"total": 1}', "application/json")
    assert stored[2].subject == "bus.orders.a.%2E%2A%20b"
    assert 'levee_bus_events_total{account="$G",bus="orders",result="stored"} 4' in await node.metrics()


async def test_what_real_senders_send_is_accepted(node):
    async def chunks():
        yield b"\xef\xbb\xbf"
        yield json.dumps(event("chunked")).encode()

    mixed_case = {"content-type": "Application/CloudEvents+JSON; charset=UTF-8"}
    await node.request("POST", "/v1/buses/orders", chunks(), mixed_case, expect=202, expect100=True)
    await node.send(gzip.compress(json.dumps(event("gzip")).encode()), headers={"content-encoding": "gzip"})


async def test_refusals_have_the_status_of_the_contract_and_name_the_field(node):
    bomb = gzip.compress(b" " * 50_000_000)
    for status, detail, body, headers in [
        (400, "invalid JSON", b"{", STRUCTURED),
        (400, "/time", event(1, time="noon"), STRUCTURED),
        (400, "/1/type", [event(1), event(2, "")], BATCH),
        (400, "/subject", b"", {**BINARY, "ce-subject": "a%0D%0ANats-Rollup:%20all"}),
        (400, "64 levels", event(1, data=json.loads("[" * 70 + "]" * 70)), STRUCTURED),
        (400, "not a CloudEvent", b"{}", {"content-type": "application/json"}),
        (412, "wrong last sequence", event(1), {**STRUCTURED, "Nats-Expected-Last-Sequence": "7"}),
        (412, "wrong last sequence", [event(1), event(2)], {**BATCH, "Nats-Expected-Last-Sequence": "7"}),
        (413, "max_payload", b"x" * 1_048_570, BINARY),
        (413, "after decompression", bomb, {**BINARY, "content-encoding": "gzip"}),
        (413, "1000 events", [event(n) for n in range(1001)], BATCH),
        (415, "JSON", b"", {"content-type": "application/cloudevents+avro"}),
    ]:
        reply = await node.request("POST", "/v1/buses/orders", body, headers, expect=status)
        assert detail in reply.body["detail"], reply
    await node.send(event(1), bus="nope", expect=404)
    await node.request("POST", "/v1/buses/orders", b"", {f"x-{n}": "x" for n in range(200)}, expect=431)
    await node.request("GET", "/v2", expect=404)
    reader, writer = await asyncio.open_connection("127.0.0.1", node.gateway)
    writer.write(b"POST /v1/buses/orders HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999999\r\n\r\n")
    assert b" 413 " in await reader.readline()
    assert await node.messages("BUS_orders") == []


async def test_raw_bodies_are_wrapped_or_published_as_they_are(node):
    await node.create("/v1/buses/raw", {"wrap_raw": {"type": "reading", "source": "/meter"}})
    await (await node.nats()).jetstream().add_stream(name="LOGS", subjects=["logs.>"])

    for path in ("/v1/buses/raw", "/v1/subjects/logs.web"):
        sent = [
            await node.request("POST", path, b"\xff", {"idempotency-key": "k"}, expect=202) for _ in range(2)
        ]
        assert [reply.body["duplicate"] for reply in sent] == [False, True]

    assert (await node.messages("BUS_raw"))[0]["subject"] == "bus.raw.reading"
    assert (await node.messages("LOGS"))[0]["data_base64"] == "/w=="
    await node.request("POST", "/v1/subjects/nowhere", b"", expect=404)
    await node.request("POST", "/v1/subjects/$JS.API.STREAM.DELETE.LOGS", b"", expect=400)


async def test_schemas_are_enforced_and_may_not_narrow(node):
    path = "/v1/buses/orders/types/order.created"
    schema = {"type": "object", "properties": {"total": {"type": "number"}}}
    await node.create(path, {"owner": "shop", "schema": schema})
    wrong = event(1, data={"total": "much"})

    for mode, of_wrong, of_unknown in [("warn", 202, 202), ("enforce", 422, 202), ("strict", 422, 422)]:
        await node.request("PUT", "/v1/buses/orders", {"schema_mode": mode}, expect=200)
        await node.send(wrong, expect=of_wrong)
        await node.send(event(2, "other"), expect=of_unknown)
    refusal = await node.send([event(3, data={}), wrong], expect=422)

    assert refusal["errors"][0]["pointer"] == "/1/data/total"
    assert len(await node.messages("BUS_orders")) == 2
    await until(lambda: "violates its schema" in node.log.read_text())
    narrower = {"schema": {**schema, "required": ["total"]}}
    assert "/schema/required" in (await node.request("PUT", path, narrower, expect=409)).body["detail"]
    await node.request("PUT", path + "?force=true", narrower, expect=200)


async def test_the_transform_of_a_bus_masks_and_drops(node):
    await node.create("/v1/buses/safe", {"transform": 'select(.type != "debug") | del(.data.card)'})

    sent = await node.send([event(1, "debug"), event(2, data={"card": "4111", "total": 1})], bus="safe")

    assert [one.get("dropped") for one in sent["events"]] == [True, None]
    assert [message["data"] for message in await node.messages("BUS_safe")] == ['{"total":1}']


async def test_rate_limits_refuse_http_and_slow_nats_down(start):
    users = "authorization { users: [{user: ann, password: pw}, {user: bob, password: pw}] }"
    node = await start(top=users, levee="rate_limits: [{user: ann, messages_per_second: 200, burst: 10}]")
    await node.create("/v1/buses/orders", {"rate_limit": {"events_per_second": 1, "burst": 20}}, basic("bob"))
    batches = [[event(f"{batch}-{n}") for n in range(20)] for batch in range(2)]

    await node.send(batches[0], headers=basic("ann"), expect=413)
    await node.send(batches[0], headers=basic("bob"))
    refused = await node.request(
        "POST", "/v1/buses/orders", batches[1], {**BATCH, **basic("bob")}, expect=429
    )
    ann = await node.nats(user="ann", password="pw")
    await ann.flush()
    began = time.monotonic()
    for _ in range(210):
        await ann.publish("anything")
    await ann.publish("anything", b"x" * 100_000)
    # nats-py sends a PING ahead of what it has buffered.
    await ann.flush()
    await ann.flush()

    assert 1 <= int(refused.headers["retry-after"]) <= 20
    assert time.monotonic() - began >= 0.9


async def test_hooks_verify_signatures_and_deduplicate(node):
    secret = "whsec_c2VjcmV0c2VjcmV0c2VjcmV0"
    await node.create("/v1/hooks/gh", {"bus": "orders", "dialect": "github", "secrets": ["new", "old"]})
    await node.create("/v1/hooks/std", {"bus": "orders", "dialect": "standard", "secrets": [secret]})
    body, now = '{"action": "opened", "type": "invoice.paid"}', datetime.datetime.now(datetime.UTC)
    signature = "sha256=" + hmac.new(b"old", body.encode(), hashlib.sha256).hexdigest()
    github = {"x-hub-signature-256": signature, "x-github-event": "issues", "x-github-delivery": "d1"}
    standard = {"webhook-id": "m1", "webhook-timestamp": str(int(now.timestamp()))}
    standard["webhook-signature"] = standardwebhooks.Webhook(secret).sign("m1", now, body)

    for path, headers in [("/v1/hooks/gh", github), ("/v1/hooks/std", standard)]:
        await node.request("POST", path, body + " ", headers, expect=401)
        sent = [await node.request("POST", path, body, headers, expect=202) for _ in range(2)]
        assert [reply.body["duplicate"] for reply in sent] == [False, True]

    kinds = [message["headers"]["ce-type"] for message in await node.messages("BUS_orders")]
    assert kinds == ["com.github.issues.opened", "invoice.paid"]
    assert (await node.get("/v1/hooks/gh"))["secrets"] == ["[redacted]"] * 2


async def test_the_openapi_document_is_valid(node):
    document = await node.get("/v1/openapi.json")

    validate(document)
    assert set(document["paths"]["/v1/buses/{bus}"]) == {"get", "put", "post", "delete", "options"}
