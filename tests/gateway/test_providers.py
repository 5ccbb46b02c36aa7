"""Other systems as senders: providers' webhooks, the CloudEvents handshake, and the JSON format."""

import base64
import datetime
import hmac
import json
import urllib.parse

import standardwebhooks
from support.harness import basic, event, take, until

SECRET = "whsec_c2VjcmV0c2VjcmV0c2VjcmV0"


def mac(text):
    return hmac.digest(SECRET.encode(), text.encode(), "sha256")


async def test_each_provider_is_verified_named_and_deduplicated(node):
    fields = {
        "id": "evt_1",
        "type": "invoice.paid",
        "object_kind": "issue",
        "object_attributes": {"action": "open"},
    }
    body, now = json.dumps(fields), datetime.datetime.now(datetime.UTC)
    seconds = int(now.timestamp())

    def standard(prefix, id):
        signature = standardwebhooks.Webhook(SECRET).sign(id, now, body)
        return {f"{prefix}-id": id, f"{prefix}-timestamp": str(seconds), f"{prefix}-signature": signature}

    shopify = {"x-shopify-topic": "orders/create", "x-shopify-webhook-id": "s1"}
    shopify["x-shopify-hmac-sha256"] = base64.b64encode(mac(body)).decode()
    stripe = {"stripe-signature": f"t={seconds},v1={mac(f'{seconds}.{body}').hex()},v0=00"}
    requests = [
        ("stripe", stripe, "evt_1", "com.stripe.invoice.paid"),
        ("shopify", shopify, "s1", "com.shopify.orders.create"),
        ("svix", standard("svix", "m1"), "m1", "invoice.paid"),
        ("svix", standard("webhook", "m2"), "m2", "invoice.paid"),
        ("gitlab", {"x-gitlab-token": SECRET, "idempotency-key": "g1"}, "g1", "com.gitlab.issue.open"),
        ("gitlab", standard("webhook", "g2"), "g2", "com.gitlab.issue.open"),
    ]

    for dialect, headers, _, _ in requests:
        path = f"/v1/hooks/{dialect}"
        await node.request("PUT", path, {"bus": "orders", "dialect": dialect, "secrets": ["whsec_b3RoZXI="]})
        await node.request("POST", path, body, headers, expect=401)
        await node.request(
            "PUT", path, {"bus": "orders", "dialect": dialect, "secrets": [SECRET]}, expect=200
        )
        await node.request("POST", path, body, expect=401)
        if "x-gitlab-token" not in headers:
            await node.request("POST", path, body + " ", headers, expect=401)
        sent = [await node.request("POST", path, body, headers, expect=202) for _ in range(2)]
        assert [reply.body["duplicate"] for reply in sent] == [False, True]

    stored = [message["headers"] for message in await node.messages("BUS_orders")]
    assert [(one["ce-id"], one["ce-type"]) for one in stored] == [request[2:] for request in requests]


async def test_the_form_encoding_of_github_gives_the_same_event_as_json(node):
    await node.create("/v1/hooks/gh", {"bus": "orders", "dialect": "github", "secrets": [SECRET]})
    payload = '{"action": "opened", "title": "1 + 1 & 100% für"}'
    body = urllib.parse.urlencode({"payload": payload})
    headers = {"content-type": "application/x-www-form-urlencoded", "x-github-event": "issues"}

    await node.request(
        "POST", "/v1/hooks/gh", body, {**headers, "x-hub-signature-256": "sha256=" + mac(body).hex()}, 202
    )

    [message] = await node.messages("BUS_orders")
    assert message["data"] == payload
    assert message["headers"]["ce-type"] == "com.github.issues.opened"
    assert message["headers"]["ce-datacontenttype"] == "application/json"


async def test_buses_and_hooks_answer_the_handshake_and_take_the_events_that_follow(start):
    node, ann = await start(top="authorization { users: [{user: ann, password: pw}] }"), basic("ann")
    await node.create("/v1/buses/orders", {"rate_limit": {"events_per_second": 5}}, ann)
    await node.create("/v1/hooks/grid", {"bus": "orders", "dialect": "bearer", "secrets": [SECRET]}, ann)

    async def ask(path, credentials):
        headers = {
            "webhook-request-origin": "sender.example.com",
            "webhook-request-rate": "600",
            **credentials,
        }
        reply = await node.request("OPTIONS", path, headers=headers)
        return reply.status, *(reply.headers.get(f"webhook-allowed-{name}") for name in ("origin", "rate"))

    assert await ask("/v1/buses/orders", ann) == (200, "sender.example.com", "300")
    assert await ask("/v1/hooks/grid", {}) == (200, "sender.example.com", "*")
    assert await ask("/v1/buses/orders", {}) == (401, None, None)
    assert await ask("/v1/buses/nope", ann) == await ask("/v1/hooks/nope", {}) == (404, None, None)
    await node.send(event(1), headers={**ann, "origin": "sender.example.com"})
    for page in ("https://sender.example.com", "null"):
        await node.send(event(2), headers={**ann, "origin": page}, expect=403)


async def test_data_comes_back_in_the_member_that_it_was_sent_in(node, sink):
    await node.create(
        "/v1/buses/orders/triggers/t", {"sink": sink.url, "format": "json", "transform": ".ext = 1"}
    )
    members = [{"data_base64": "MTIz"}, {"data": None, "datacontenttype": "application/json"}, {}]
    sent = [event(n, **data) for n, data in enumerate(members)]

    await node.send(sent)

    async with node.http.get(node.url + "/v1/buses/orders/events?from=all") as response:
        assert [data for _, data in await take(response, 3)] == sent
    delivered = sorted(await sink.wait(3), key=lambda delivery: delivery.id)
    assert [json.loads(delivery.body) for delivery in delivered] == [{**one, "ext": "1"} for one in sent]


async def test_a_transform_masks_json_that_was_sent_as_base64(node):
    await node.create("/v1/buses/safe", {"transform": "del(.data.card)"})
    data = base64.b64encode(b'{"card": "4111", "total": 1}').decode()

    await node.send(event(1, datacontenttype="application/json", data_base64=data), bus="safe")

    assert [message["data"] for message in await node.messages("BUS_safe")] == ['{"total":1}']


async def test_a_wrong_signature_is_counted_and_logged(node):
    await node.create("/v1/hooks/h", {"bus": "orders", "dialect": "bearer", "secrets": ["right"]})

    for _ in range(3):
        await node.request("POST", "/v1/hooks/h", b"x", {"authorization": "Bearer wrong"}, expect=401)

    assert (
        'levee_bus_refused_requests_total{account="$G",bus="orders",status="401"} 3' in await node.metrics()
    )
    await until(lambda: "hook '$G > h' refused a request: the signature" in node.log.read_text())
