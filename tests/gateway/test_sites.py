"""Two linked sites: buses, triggers, types and hooks fail over with their streams."""

import asyncio
import collections
import hashlib
import hmac
import json
import shutil

import pytest
from support import sites
from support.harness import basic, event, take, until

ORDERS, TRIGGERS = "/v1/buses/orders", "/v1/buses/orders/triggers/"
SECRET = "only-for-servers"
IS_FENCED, IS_STANDBY = 60032, 60033


@pytest.fixture
def start_sites(new_node, tmp_path):
    async def start_sites(size=1, **top):
        names = {site: [f"{site}{number}" for number in range(size)] for site in ("east", "west")}
        blocks = sites.links(tmp_path, names)
        clusters = {site: [new_node(name) for name in names[site]] for site in names}
        for site, nodes in clusters.items():
            for node in nodes:
                node.configure(nodes, top.get(site, ""), levee=blocks[node.name], jetstream=f"domain: {site}")
                node.start()
        for node in clusters["east"] + clusters["west"]:
            await node.ready()
        for node in clusters["east"] + clusters["west"]:
            await until(lambda node=node: sites.is_linked(node))
        return clusters["east"][0], clusters["west"][0]

    return start_sites


async def site(node, command, other, expect=0):
    arguments = (command, "--from", other, "--all", "--keep-clients", "--yes")
    return await asyncio.to_thread(sites.site, node, *arguments, expect=expect)


async def api(node, subject, body=None):
    client = await node.nats()
    response = await client.request(subject, json.dumps(body or {}).encode(), timeout=10)
    await client.close()
    return json.loads(response.data)


async def states(node, other):
    page = await api(node, "$JS.API.LEVEE.SITE.RESOURCES", {"from": other})
    return {row["resource"]: row["state"] for row in page["resources"]}


async def has(node, path, status=200):
    return (await node.request("GET", path)).status == status


async def call_hook(node, id, expect):
    body = b'{"zen": "x"}'
    signature = "sha256=" + hmac.new(SECRET.encode(), body, hashlib.sha256).hexdigest()
    headers = {"x-hub-signature-256": signature, "x-github-event": "ping", "x-github-delivery": id}
    return (await node.request("POST", "/v1/hooks/github", body, headers, expect)).body


async def test_copies_follow_refuse_changes_and_take_over_with_their_secrets(start_sites, sink):
    east, west = await start_sites()
    overheard = []

    async def overhear(message):
        overheard.append(message.data)

    listeners = [await node.nats() for node in (east, west)]
    for listener in listeners:
        await listener.subscribe(">", cb=overhear)
        await listener.flush()
    await east.create(ORDERS, {"schema_mode": "enforce"})
    await east.create(TRIGGERS + "old", {"sink": sink.url + "/old"})
    await site(west, "protect", "east")
    await east.create(TRIGGERS + "mail", {"sink": sink.url, "auth": {"bearer": SECRET}})
    await east.create(ORDERS + "/types/strict", {"schema": {"type": "object"}})
    await east.create("/v1/hooks/github", {"bus": "orders", "dialect": "github", "secrets": [SECRET]})
    await east.request("DELETE", TRIGGERS + "old", expect=204)
    await until(lambda: has(west, "/v1/hooks/github"))
    await until(lambda: has(west, TRIGGERS + "old", 404))

    assert (await west.status("mail"))["state"] == "standby"
    refusals = [await west.send(event(0), expect=409), await call_hook(west, "0", 409)]
    refusals.append((await west.request("POST", "/v1/subjects/bus.orders.x", b"x", expect=409)).body)
    for method, path, spec in [
        ("PUT", TRIGGERS + "mail", {"sink": sink.url}),
        ("PUT", ORDERS + "/types/new", {}),
        ("DELETE", "/v1/hooks/github", None),
        ("DELETE", ORDERS, None),
    ]:
        refusals.append((await west.request(method, path, spec, expect=409)).body)
    for refusal in refusals:
        assert refusal["err_code"] == IS_STANDBY and "site east" in refusal["detail"]
    page = await api(west, "$JS.east.API.LEVEE.SITE.RESOURCES", {"from": "west"})
    assert "error" not in page and SECRET not in json.dumps(page)
    for listener in listeners:
        await listener.drain()
    assert overheard and not any(SECRET.encode() in data for data in overheard)

    # The site comes back without its data, which must not delete the copies.
    east.kill()
    shutil.rmtree(east.store)
    east.start()
    await east.ready()

    async def has_noticed():
        return set((await states(west, "east")).values()) == {"behind"}

    await until(has_noticed)
    assert "error" not in await api(west, "$JS.API.LEVEE.SITE.PROMOTE.BUS_orders", {"from": "east"})

    await west.send(event(1))
    await west.send(event(2, "strict", data=[]), expect=422)
    await call_hook(west, "3", 202)
    deliveries = await sink.wait(2)
    assert sorted(delivery.id for delivery in deliveries) == ["1", "3"]
    assert deliveries[0].headers["authorization"] == f"Bearer {SECRET}"


@pytest.mark.usefixtures("without_hold")
async def test_switchovers_under_load_lose_no_delivery_and_no_change(start_sites, sink):
    east, west = await start_sites(3)
    statuses = {"/refuse": 400, "/retry": 503, "/later": 503, "/paused": 410}
    sink.respond = lambda delivery: statuses.get(delivery.path, 204)
    await east.create(ORDERS)
    await east.create("/v1/buses/audit")
    await api(east, "$JS.API.STREAM.CREATE.COPIES", {"name": "COPIES", "subjects": ["copies"]})
    once, rare = {"retry": 0}, [{"exact": {"type": "rare"}}]
    slowly = {"retry": 1000, "backoffPolicy": "linear", "backoffDelay": "PT0.2S"}
    for name, spec in {
        "all": {"sink": sink.url + "/all"},
        "bus": {"sink": "bus:audit", "delivery": once},
        "subject": {"sink": "subject:copies", "delivery": once},
        "refuse": {"sink": sink.url + "/refuse"},
        "parked": {"sink": sink.url + "/parked", "filters": rare},
        "retry": {"sink": sink.url + "/retry", "filters": rare, "delivery": slowly},
        "later": {"sink": sink.url + "/later", "filters": rare, "delivery": {"backoffDelay": "PT10M"}},
        "paused": {"sink": sink.url + "/paused", "filters": rare},
    }.items():
        await east.create(TRIGGERS + name, spec)
    await east.send(event("first", "rare"))
    for path in ("/retry", "/later", "/paused"):
        await sink.wait(1, path)
    await site(west, "protect", "east")
    alone = ("switchover", "--from", "east", "--stream", "BUS_orders", "--stream", "DEAD_orders", "--yes")
    refusal = await asyncio.to_thread(sites.site, west, *alone, expect=3)
    assert "delivers to BUS_audit" in refusal and "delivers to COPIES" in refusal
    sent, types, is_running = ["first"], [], True

    async def accepted(method, path, body, headers=None):
        while True:
            for node in (east, west):
                reply = await node.request(method, path, body, headers)
                if reply.status < 300:
                    return
                assert reply.status in (409, 503), reply
            await asyncio.sleep(0.01)

    async def load():
        while is_running:
            id = str(len(sent))
            await accepted("POST", ORDERS, event(id), {"content-type": "application/cloudevents+json"})
            sent.append(id)
            await accepted("PUT", f"{ORDERS}/types/t{id}", {})
            types.append(f"t{id}")
            await asyncio.sleep(0.01)

    loading = asyncio.create_task(load())
    for node, other in [(west, "east"), (east, "west"), (west, "east")]:
        await site(node, "switchover", other)
        before = len(sent)
        await until(lambda before=before: len(sent) > before + 2 or loading.done())
    is_running = False
    await loading
    failed, statuses["/retry"] = len(sink.at("/retry")), 204
    last_seq = (await west.send(event("last", "rare")))["seq"]
    sent.append("last")

    def ids(path, start=0):
        return {delivery.id for delivery in sink.at(path)[start:]}

    async def stored(stream):
        return (await api(west, f"$JS.API.STREAM.INFO.{stream}"))["state"]["messages"]

    async def is_complete():
        return [await stored(stream) for stream in ("BUS_audit", "COPIES", "DEAD_orders")] == [len(sent)] * 3

    await until(lambda: ids("/all") == set(sent) and ids("/retry", failed) == {"first", "last"})
    await until(is_complete)
    await until(lambda: "last" in ids("/parked"))
    assert collections.Counter(delivery.id for delivery in sink.at("/parked")) == {"first": 1, "last": 1}
    assert [delivery.id for delivery in await sink.wait(2, "/later")] == ["first", "last"]
    assert (await west.status("paused"))["state"] == "paused" and len(sink.at("/paused")) == 1
    assert sorted(await west.get(ORDERS + "/types")) == sorted(types)
    assert set((await states(east, "west")).values()) == {"current"}
    async with west.http.get(west.url + ORDERS + "/events", headers={"last-event-id": "1"}) as response:
        assert [data["id"] for _, data in await take(response, last_seq - 1)] == sent[1:]


async def test_more_resources_than_a_page_holds_are_copied_and_checked(start_sites):
    east, west = await start_sites()
    hook = {"dialect": "github", "secrets": [SECRET]}
    await east.create(ORDERS)
    for number in range(520):
        await east.create(f"{ORDERS}/types/t{number:03}", {"schema": {"description": f"{number:5000}"}})
    await east.create("/v1/hooks/github", {"bus": "orders", **hook})
    await west.create("/v1/buses/own")
    await west.create("/v1/hooks/github", {"bus": "own", **hook})

    assert "hooks/github (conflict)" in await site(west, "protect", "east", expect=3)

    for number in (0, 519):
        assert int((await west.get(f"{ORDERS}/types/t{number:03}"))["schema"]["description"]) == number


async def test_resources_of_this_site_are_conflicts_and_are_never_overwritten(start_sites, sink):
    east, west = await start_sites()
    hook = {"dialect": "github", "secrets": [SECRET]}
    await east.create(ORDERS)
    first = (await east.create(TRIGGERS + "mail", {"sink": sink.url + "/first"})).body
    await east.create("/v1/hooks/github", {"bus": "orders", **hook})
    await west.create("/v1/buses/own")
    await west.create("/v1/hooks/github", {"bus": "own", **hook})

    assert "hooks/github (conflict)" in await site(west, "protect", "east", expect=3)
    await site(west, "switchover", "east", expect=3)
    await east.send(event("not fenced"))
    assert (await west.get("/v1/hooks/github"))["bus"] == "own"
    await west.request("DELETE", "/v1/hooks/github", expect=204)
    await site(west, "protect", "east")

    west.kill()
    changed = {"sink": sink.url + "/unreplicated"}
    unreplicated = (await east.request("PUT", TRIGGERS + "mail", changed, expect=200)).body
    east.kill()
    west.start()
    await west.ready()
    await site(west, "promote", "east")
    await west.request("DELETE", "/v1/hooks/github", expect=204)
    east.start()
    await east.ready()

    async def is_fenced():
        return (await api(east, "$JS.API.LEVEE.SITE.INFO.BUS_orders")).get("role") == "fenced"

    await until(is_fenced)
    refusal = (await east.request("PUT", ORDERS + "/types/new", {}, expect=409)).body
    assert refusal["err_code"] == IS_FENCED and "site west" in refusal["detail"]
    assert "triggers/mail (conflict)" in await site(east, "rejoin", "west", expect=3)
    assert (await east.get(TRIGGERS + "mail"))["sink"] == unreplicated["sink"] != first["sink"]
    assert await has(east, "/v1/hooks/github", 404)

    await east.request("DELETE", TRIGGERS + "mail", expect=204)

    assert (await states(east, "west"))["buses/orders/triggers/mail"] == "current"
    assert (await east.get(TRIGGERS + "mail"))["sink"] == first["sink"]


async def test_a_copied_trigger_waits_in_a_site_that_lacks_its_author(start_sites, sink):
    users = "no_auth_user: ops, authorization {{ users: [{{user: ops, password: pw}}, {}] }}"
    east, west = await start_sites(east=users.format("{user: ann, password: pw}"), west=users.format(""))
    await east.create(ORDERS)
    await east.create(TRIGGERS + "mail", {"sink": sink.url}, basic("ann"))
    await site(west, "protect", "east")
    await until(lambda: has(west, TRIGGERS + "mail"))
    assert "no such user" in (await west.status("mail"))["warning"]
    drill = await asyncio.to_thread(sites.site, west, "drill", "--from", "east", expect=None)
    assert "Warning for buses/orders/triggers/mail" in drill and "no such user" in drill

    await site(west, "switchover", "east")
    await west.send(event(1))

    async def is_suspended():
        return (await west.status("mail"))["state"] == "suspended"

    await until(is_suspended)
    await west.request("PUT", TRIGGERS + "mail?keep_author=false", {"sink": sink.url + "/new"}, expect=200)
    assert (await sink.wait(1, "/new"))[0].id == "1" and not sink.at("/")
    await west.request("DELETE", ORDERS, expect=204)
    assert not (await api(west, "$JS.API.STREAM.NAMES"))["streams"]


async def test_a_user_who_may_not_promote_does_not_fence(start_sites):
    users = """no_auth_user: ops, authorization { users: [
        {user: ops, password: pw}, {user: ann, password: pw, permissions: {publish: {deny: "$JS.API.STREAM.UPDATE.>"}}}
    ] }"""
    east, west = await start_sites(east=users, west=users)
    await east.create(ORDERS)
    await site(west, "protect", "east")

    arguments = [
        "switchover",
        "--from",
        "east",
        "--all",
        "--keep-clients",
        "--yes",
        "--user",
        "ann",
        "--password",
        "pw",
        "--timeout",
        "2s",
    ]
    refusal = await asyncio.to_thread(sites.site, west, *arguments, expect=1)

    assert "needs the permission to update its streams in both sites" in refusal
    await east.send(event(1))


async def test_without_accounts_the_operators_requests_do_not_widen_a_users_permissions(start_sites):
    users = """no_auth_user: ops, authorization { users: [{user: ops, password: pw}, {user: app, password: pw,
        permissions: {publish: {allow: "$JS.API.>", deny: "$JS.API.STREAM.*.S"}}}] }"""
    east, west = await start_sites(east=users)
    await api(east, "$JS.API.STREAM.CREATE.S", {"name": "S"})
    app = await east.nats(user="app", password="pw")

    enclosed = await app.request("$JS.API.LEVEE.SITE.ACCOUNT.$G", b'{"request": "STREAM.INFO.S"}', 30)
    assert json.loads(enclosed.data)["error"]["err_code"] == 60003
    await app.publish("$JS.API.LEVEE.BACKUP.REPORT", b'{"is_complete": true}', "reply")
    await until(lambda: "permissions violation" in str(app.last_error))
    await app.close()

    for command in ("protect", "switchover"):
        await west.levee("site", command, "--from", "east", "--all-accounts", "--keep-clients", "--yes")
    assert (await api(west, "S"))["seq"] == 1


async def test_applied_metadata_keeps_a_standby_and_names_the_features_that_it_ends(start_sites, tmp_path):
    east, west = await start_sites()
    file = tmp_path / "f.yaml"
    file.write_text("buckets: {k: {metadata: {team: a}}}")
    await east.levee("apply", "-f", file)
    await site(west, "protect", "east")

    await west.levee("apply", "-f", file)
    assert (await api(west, "$JS.API.STREAM.INFO.KV_k"))["config"]["metadata"]["levee.standby"] == "true"

    config = (await api(east, "$JS.API.STREAM.INFO.KV_k"))["config"]
    config["metadata"]["levee.sync_site"] = "west"
    await api(east, "$JS.API.STREAM.UPDATE.KV_k", config)
    assert "turns off levee.sync_site=west" in await east.levee("apply", "-f", file)


async def test_a_schedule_and_the_record_of_attempts_continue_after_a_switchover(start_sites, sink):
    east, west = await start_sites()
    await east.create(ORDERS, {"attempts": {}})
    await east.create(TRIGGERS + "t", {"sink": sink.url})
    await east.create(ORDERS + "/schedules/s", {"schedule": "@every 1s", "type": "tick", "source": "/cron"})
    await site(west, "protect", "east")

    await site(west, "switchover", "east")

    before = len(await west.messages("BUS_orders"))
    ids = [message["headers"]["ce-id"] for message in await west.messages("BUS_orders", before + 2)]
    assert len(set(ids)) == len(ids)

    async def is_delivered():
        [found] = (await west.get(f"{ORDERS}/trace?id={ids[-1]}"))["events"]
        return found["triggers"]["t"]["outcome"] == "delivered"

    await until(is_delivered)
