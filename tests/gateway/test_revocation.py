"""Work in a user's name ends with its access, and nobody reaches through the gateway what NATS would refuse."""

import asyncio
import base64
import json
import ssl
import subprocess

import pytest
from aiohttp import web
from support.harness import LEVEE, basic, event, until

BUS, TRIGGER, HOOK = "/v1/buses/orders", "/v1/buses/orders/triggers/t", "/v1/hooks/h"
ADMIN = basic("admin")


def accounts(ann="{}"):
    """`ann` has these permissions, or is no user."""
    user = f"{{user: ann, password: pw, permissions: {ann}}}" if ann else ""
    return f"""accounts {{
      A {{ jetstream: enabled, users: [{{user: admin, password: pw}}, {user}] }}
      B {{ jetstream: enabled, users: [{{user: other, password: pw}}] }}
      OPS {{ users: [{{user: ops, password: pw}}] }}
    }}
    system_account: OPS"""


async def status_in(node, state, path=TRIGGER):
    async def status():
        found = (await node.get(path, ADMIN))["status"]
        return found["state"] == state and found

    return await until(status)


async def api(client, endpoint, body=None):
    response = await client.request("$JS.API." + endpoint, json.dumps(body).encode() if body else b"", 30)
    return json.loads(response.data)


@pytest.mark.usefixtures("without_hold")
async def test_the_trigger_of_a_removed_user_waits_for_a_takeover_without_using_attempts(start, sink):
    node, released = await start(top=accounts()), asyncio.Event()

    async def respond(_):
        await released.wait()
        return 204

    sink.respond = respond
    spec = {"sink": sink.url, "max_in_flight": 1, "delivery": {"retry": 0}}
    await node.create(BUS, headers=ADMIN)
    await node.create(TRIGGER, spec, basic("ann"))
    await node.create(HOOK, {"bus": "orders", "dialect": "bearer", "secrets": ["s"]}, basic("ann"))
    await node.send([event(1), event(2)], headers=ADMIN)
    await sink.wait(1)
    assert (await status_in(node, "running"))["author"] == "ann"

    await node.reload(top=accounts(None))
    released.set()
    await node.send(event(3), headers=ADMIN)

    status = await status_in(node, "suspended")
    assert '"ann"' in status["reason"] and "no such user" in status["reason"]
    assert (await status_in(node, "suspended", HOOK))["author"] == "ann"
    await node.request("POST", HOOK, b"x", {"authorization": "Bearer s"}, expect=503)
    await until(lambda: "trigger 'A > orders > t' is suspended" in node.log.read_text())
    assert 'levee_trigger_suspended{account="A",bus="orders",trigger="t"} 1' in await node.metrics()

    file = node.config.with_name("bus.json")
    file.write_text(
        json.dumps({"buses": {"orders": {"triggers": {"t": {**spec, "sink": sink.url + "/new"}}}}})
    )
    apply = ["apply", "-f", file, "--user", "admin", "--password", "pw"]
    assert "--take-over" in await node.levee(*apply, expect=1)
    assert "was suspended" in await node.levee(*apply, "--take-over")
    assert [delivery.id for delivery in await sink.wait(2, "/new")] == ["2", "3"]
    assert [delivery.id for delivery in sink.at("/")] == ["1"]
    status = await status_in(node, "running")
    assert status["author"] == "admin" and "last_error" not in status
    assert (await node.get("/v1/streams/DEAD_orders/messages", ADMIN))["messages"] == []


async def test_a_trigger_has_only_the_current_permissions_of_its_author(start, sink):
    node = await start(top=accounts("{subscribe: {deny: bus.orders.secret}}"))
    await node.create(BUS, headers=ADMIN)
    await node.create("/v1/buses/audit", headers=ADMIN)
    await node.create(TRIGGER, {"sink": sink.url, "max_in_flight": 1}, basic("ann"))
    await node.create(TRIGGER + "2", {"sink": "bus:audit"}, basic("ann"))
    await node.send([event(1, "secret"), event(2)], headers=ADMIN)
    assert [delivery.id for delivery in await sink.wait(1)] == ["2"]
    assert 'trigger="t",result="withheld"} 1' in await node.metrics()

    async def has_audited(*ids):
        messages = (await node.get("/v1/streams/BUS_audit/messages", ADMIN))["messages"]
        return tuple(message["headers"]["ce-id"] for message in messages) == ids

    await until(lambda: has_audited("2"))

    for permissions, path, cause in [
        ("{publish: {deny: '$JS.API.CONSUMER.>'}}", TRIGGER, "CONSUMER.CREATE"),
        ("{subscribe: {deny: 'bus.>'}}", TRIGGER, "subscribe permissions"),
        ("{publish: '$JS.API.>'}", TRIGGER + "2", "bus.audit.>"),
    ]:
        await node.reload(top=accounts(permissions))

        async def is_suspended(path=path, cause=cause):
            return cause in (await node.get(path, ADMIN))["status"].get("reason", "")

        await until(is_suspended)
    await node.send(event(3), headers=ADMIN)
    await node.reload(top=accounts())

    await until(lambda: has_audited("2", "3"))


@pytest.mark.parametrize(
    ("permissions", "cause"),
    [(None, "no such user"), ("{publish: {deny: 'schedules.>'}}", "schedules.orders.s")],
)
async def test_a_schedule_fires_only_while_its_author_has_access(start, permissions, cause):
    node, path = await start(top=accounts()), BUS + "/schedules/s"

    async def count(kind):
        messages = (await node.get("/v1/streams/BUS_orders/messages?limit=1000", ADMIN))["messages"]
        return sum(message["headers"]["ce-type"] == kind for message in messages)

    async def exceeds(kind, number):
        return await count(kind) > number

    async def is_listed():
        async with node.http.get(f"http://127.0.0.1:{node.monitoring}/problemz") as response:
            return "trigger_suspended" in await response.text()

    await node.create(BUS, headers=ADMIN)
    await node.create(path, {"schedule": "@every 1s", "type": "ann", "source": "/cron"}, basic("ann"))
    await until(lambda: exceeds("ann", 0))

    await node.reload(top=accounts(permissions))

    await until(is_listed)
    assert cause in (await status_in(node, "suspended", path))["reason"]
    fired = await count("ann")
    await node.create(path + "2", {"schedule": "@every 1s", "type": "admin", "source": "/cron"}, ADMIN)
    await until(lambda: exceeds("admin", 1))
    assert await count("ann") == fired

    await node.reload(top=accounts())
    await until(lambda: exceeds("ann", fired))
    assert "status" not in await node.get(path, ADMIN)


async def test_a_schedule_that_is_written_through_an_import_has_no_author_and_fires(start):
    top = """accounts {
      A { jetstream: enabled, users: [{user: a, password: pw}], exports: [{service: '$LEVEE.API.GATEWAY'}] }
      O { users: [{user: o, password: pw}], imports: [{service: {account: A, subject: '$LEVEE.API.GATEWAY'}, to: gw}] }
    }"""
    node, path = await start(top=top), BUS + "/schedules/s"
    await node.create(BUS, headers=basic("a"))
    schedule = {"schedule": "@every 1s", "type": "tick", "source": "/cron"}
    request = json.dumps({"method": "PUT", "path": path, "body": schedule}).encode()

    response = await (await node.nats(user="o", password="pw")).request("gw", request, 60)

    async def has_fired():
        return (await node.get("/v1/streams/BUS_orders/messages", basic("a")))["messages"]

    assert json.loads(response.data)["status"] == 201
    await until(has_fired)
    assert "status" not in await node.get(path, basic("a"))


@pytest.mark.usefixtures("without_hold")
async def test_an_event_that_the_author_may_not_read_is_neither_resent_nor_redriven(start, sink):
    node, login = await start(top=accounts()), ["--user", "admin", "--password", "pw"]
    sink.respond = lambda _: 400
    await node.create(BUS, headers=ADMIN)
    await node.create(TRIGGER, {"sink": sink.url}, basic("ann"))
    await node.send(event(1, "secret"), headers=ADMIN)

    async def letters():
        return (await node.get("/v1/streams/DEAD_orders/messages", ADMIN))["messages"]

    await until(letters)
    await node.reload(top=accounts("{subscribe: {deny: bus.orders.secret}}"))

    assert "may not read" in await node.levee("trace", "orders", "1", "--resend", "t", *login, expect=1)
    assert "may not read" in await node.levee("redrive", "DEAD_orders", *login, expect=3)
    assert len(await letters()) == 1


@pytest.mark.usefixtures("without_hold")
async def test_a_bus_deletes_only_the_streams_that_it_created(start, sink):
    node = await start(top=accounts("{publish: ['$JS.API.*.*.MINE', '$JS.API.*.*.MINE.>']}"))
    client = await node.nats(user="admin", password="pw")
    for name, subject in [("MINE", "mine.>"), ("DEAD_orders", "dead.orders.*"), ("BUS_old", "old")]:
        await client.jetstream().add_stream(name=name, subjects=[subject])
    await node.create(BUS, {"stream": "MINE", "subject": "mine.{type}"}, basic("ann"))
    await node.create("/v1/buses/old", headers=ADMIN)
    await node.create("/v1/buses/old/triggers/t", {"sink": sink.url}, ADMIN)

    refused = await node.request("PUT", TRIGGER, {"sink": sink.url}, basic("ann"), expect=403)
    await node.request("DELETE", BUS, headers=basic("ann"), expect=204)
    await node.request("DELETE", "/v1/buses/old", headers=ADMIN, expect=204)

    assert "did not create DEAD_orders" in refused.body["detail"]
    assert sorted((await api(client, "STREAM.NAMES"))["streams"]) == ["BUS_old", "DEAD_orders", "MINE"]
    assert (await api(client, "CONSUMER.NAMES.BUS_old"))["total"] == 0


async def test_a_purged_account_has_no_resources_tokens_or_metrics(start, sink):
    node = await start(top=accounts())
    for user in (ADMIN, basic("other")):
        await node.create(BUS, headers=user)
        await node.create(TRIGGER, {"sink": sink.url}, user)
        await node.create(HOOK, {"bus": "orders", "dialect": "bearer", "secrets": ["s"]}, user)
        await node.send(event(1), headers=user)
    token = (await node.request("POST", "/v1/tokens", {"bus": "orders"}, ADMIN, 201)).body["token"]
    await sink.wait(2)
    await node.request("PUT", BUS, {"max_age": "1d"}, ADMIN, expect=200)
    assert 'levee_bus_events_total{account="A",bus="orders",result="stored"} 1' in await node.metrics()

    assert (await api(await node.nats(user="ops", password="pw"), "ACCOUNT.PURGE.A"))["initiated"]
    await node.request("DELETE", TRIGGER, headers=basic("other"), expect=204)

    assert [await node.get(path, ADMIN) for path in ("/v1/buses", "/v1/hooks")] == [{}, {}]
    await node.request("GET", f"{BUS}/events?access_token={token}", expect=401)
    assert list(await node.get("/v1/hooks", basic("other"))) == ["h"]

    async def has_only_the_other_bus():
        text = await node.metrics()
        return 'account="B",bus=' in text and 'account="A",bus=' not in text and "trigger=" not in text

    await until(has_only_the_other_bus)


@pytest.mark.usefixtures("without_hold")
async def test_the_path_and_query_of_a_sink_are_shown_nowhere_and_an_export_keeps_them(node, sink, tmp_path):
    sink.respond = lambda _: web.Response(status=400, text="Cannot POST /in/s3cret?a=1&amp;key=s3cret-key")
    await node.create(TRIGGER, {"sink": sink.url + "/in/s3cret?a=1&key=s3cret-key"})
    exported, file = await node.levee("export"), tmp_path / "export.yaml"
    file.write_text(exported)
    assert "trigger orders/t: unchanged" in await node.levee("apply", "-f", file)
    await node.send(event(1))

    headers = (await node.messages("DEAD_orders", 1))[0]["headers"]

    assert sink.at("/in/s3cret") and headers["ce-knativeerrordest"] == sink.url
    data = base64.b64decode(headers["ce-knativeerrordata"])
    assert data == b"Cannot POST [redacted]?[redacted]&amp;key=[redacted]"
    read = json.dumps([await node.get(TRIGGER), await node.get(BUS + "/trace?id=1")])
    assert "s3cret" not in exported + read + node.log.read_text()

    await node.request("DELETE", TRIGGER, expect=204)
    assert "{env: NAME}" in await node.levee("apply", "-f", file, expect=1)


async def test_a_user_who_may_not_update_a_stream_may_not_change_its_role(start):
    node, errors = await start(top=accounts("{publish: {deny: '$JS.API.STREAM.UPDATE.THEIRS'}}")), []

    async def record(error):
        errors.append(str(error).lower())

    client = await node.nats(user="ann", password="pw", error_cb=record)
    operations = ["FENCE", "RECLAIM", "PROMOTE", "REJOIN"]
    for operation in operations:
        await client.publish(f"$JS.API.LEVEE.SITE.{operation}.THEIRS", b"{}", reply="inbox")

    assert "error" in await api(client, "LEVEE.SITE.FENCE.MINE")
    await until(lambda: len(errors) == len(operations))
    assert all("permissions violation" in error and "theirs" in error for error in errors)


@pytest.mark.parametrize("users", ["", accounts() + "\nno_auth_user: ann"], ids=["none", "guest"])
async def test_a_request_without_credentials_needs_a_name_of_the_server(start, users):
    node = await start(top=users)
    await node.create(BUS)
    page = {"host": f"other.example:{node.gateway}"}

    refused = await node.request("GET", "/v1/streams/BUS_orders/messages", headers=page, expect=403)
    await node.send(event(1), headers={**page, "origin": "http://" + page["host"]}, expect=403)
    await node.send(event(1), headers={**page, **basic("", "")}, expect=403)
    await node.send(event(1), headers={**page, **ADMIN}, expect=202 if users else 403)
    await node.reload(top=users, gateway="allowed_hosts: [other.example]")
    await node.send(event(2), headers=page)

    assert "allowed_hosts" in refused.body["detail"]


async def test_the_gateway_is_no_way_around_client_certificates(start, tmp_path):
    certs = tmp_path / "certs"
    command = [LEVEE, "certs", "--dir", certs, "--site", "s", "--server", "n=127.0.0.1"]
    await asyncio.to_thread(subprocess.run, command, check=True)
    ca, cert, key = certs / "ca.pem", certs / "s" / "n.pem", certs / "s" / "n.key"
    tls = f"tls {{ cert_file: '{cert}', key_file: '{key}', ca_file: '{ca}', verify: true }}"
    node = await start(top=tls)

    assert "certificates" in (await node.request("PUT", BUS, headers=ADMIN, expect=401)).body["detail"]

    await node.reload(top=tls + "\nauthorization { users: [{user: admin, password: pw}, {user: named}] }")
    await node.request("PUT", BUS, headers=basic("named", ""), expect=401)
    await node.create(BUS, headers=ADMIN)

    node.kill()
    node.configure([node], top=tls, gateway=tls)
    node.start()
    await node.ready()
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    node.url = node.url.replace("http:", "https:")
    await node.request("GET", BUS, expect=200, ssl=context)
