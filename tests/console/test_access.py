"""Who sees and may do what, and the defenses of a port that has no password."""

import asyncio
import gzip
import json
import re
import ssl

import pytest
from servers import ACCOUNTS, Api
from support.harness import LEVEE, until
from support.services import Certificates

# Every route that shows contents or acts, with a request that would otherwise be valid.
CONTENTS = [
    ("GET", "messages?stream=ORDERS", None),
    ("GET", "message?stream=ORDERS&seq=1", None),
    ("GET", "keys?bucket=K", None),
    ("GET", "objects?bucket=O", None),
    ("GET", "object?bucket=O&name=a", None),
    ("GET", "gateway/v1/buses", None),
    ("GET", "messages?stream=ORDERS&payload=a", None),
    ("GET", "watch?id=1", None),
    ("POST", "filter", {"filters": [], "events": []}),
    ("POST", "jetstream", {"endpoint": "STREAM.INFO.ORDERS"}),
]
ACTIONS = [
    ("POST", "publish", {"subject": "orders.public"}),
    ("PUT", "object?bucket=O&name=a", b"x"),
    ("DELETE", "object?bucket=O&name=a", None),
    ("POST", "redrive", {"stream": "ORDERS", "seqs": [1]}),
    ("POST", "disconnect", {"server_id": "N", "cid": 1}),
    ("POST", "jetstream", {"endpoint": "STREAM.PURGE.ORDERS"}),
    ("POST", "watch", {"subject": "orders.>"}),
    ("PUT", "gateway/v1/buses/orders/triggers/a", {"sink": "subject:a"}),
    ("DELETE", "gateway/v1/buses/orders/triggers/a", None),
]


async def refuses(api, requests, status):
    for method, route, body in requests:
        await api.request(method, route, body, expect=status)


async def fill(api):
    await api.create_stream("ORDERS", "orders.>")
    await api.publish("orders.public", "for everyone")
    await api.publish("orders.secret", "for ann")


async def test_without_a_login_there_are_only_the_reports_of_the_port(secured):
    await fill(await secured.login("ann"))

    session = await secured.api.get("session")

    assert (session["access"], session["login"], session["gateway"]) == ("anonymous", True, None)
    assert await secured.api.names("streams") == ["ORDERS"]
    await refuses(secured.api, CONTENTS + ACTIONS, 401)


async def test_a_login_needs_the_right_password_and_ends_with_a_logout(secured):
    wrong = await secured.api.request("POST", "session", {"user": "ann", "password": "hunter2"}, expect=401)
    ann = await secured.login("ann")
    session = await ann.get("session")
    await ann.request("DELETE", "session", expect=204)

    assert "Basic" not in wrong.headers["www-authenticate"]
    assert (session["access"], session["user"], session["account"]) == ("user", "ann", "SHOP")
    await ann.get("streams", expect=401)
    await secured.api.with_headers({"levee-session": "guess"}).get("streams", expect=401)
    await until(lambda: 'web console - authentication error - User "ann"' in secured.log.read_text())
    assert "hunter2" not in secured.log.read_text()


async def test_the_token_of_the_server_is_a_login(start):
    node = await start(top="authorization { token: s3cret }")

    await node.api.post("session", {"token": "wrong"}, expect=401)
    session = await node.api.post("session", {"token": "s3cret"})

    assert (session["user"], session["account"]) == (None, "$G")
    assert (session["operator"], session["may_disconnect"]) == (True, False)
    await fill(node.api.with_headers({"levee-session": session["token"]}))


async def test_failed_logins_are_limited(secured):
    ann = await secured.login("ann")
    attempts = [secured.api.request("POST", "session", {"user": "ann", "password": "no"}) for _ in range(20)]

    replies = await asyncio.gather(*attempts)

    assert {reply.status for reply in replies} == {401, 429}
    assert all(int(reply.headers["retry-after"]) >= 1 for reply in replies if reply.status == 429)
    await ann.get("streams")


async def test_a_users_oldest_session_makes_room_for_a_new_one(secured):
    bob, first = await secured.login("bob"), await secured.login("ann")

    later = [await secured.login("ann") for _ in range(32)]

    await first.get("session", expect=401)
    await later[0].get("session")
    await bob.get("session")


async def test_a_reload_applies_to_sessions(secured):
    ann, bob, clerk, ops = [await secured.login(user) for user in ("ann", "bob", "clerk", "ops")]
    await fill(ann)
    changed = ACCOUNTS.replace("user: bob", "user: eve").replace("ops, password: pw", "ops, password: new")

    await secured.reload(top=changed.replace('"orders.public", ', ""))

    await ann.publish("orders.public")
    await clerk.publish("orders.public", expect=403)
    await bob.get("streams", expect=401)
    await ops.get("streams", expect=401)


async def test_a_session_does_not_outlive_the_last_user(start):
    node = await start(top="authorization { user: ann, password: pw }")
    ann = await node.login("ann")

    await node.reload()

    await ann.get("session", expect=401)


async def test_a_users_permissions_apply(secured):
    ann, clerk = await secured.login("ann"), await secured.login("clerk")
    await fill(ann)
    await ann.create_stream("OTHER", "other")
    await ann.create_consumer("ORDERS", "C")

    for direction in ("forward", "backward"):
        page = await clerk.get("messages", stream="ORDERS", direction=direction)
        assert [message["data"] for message in page["messages"]] == ["for everyone"]
    await clerk.get("message", stream="ORDERS", seq=2, expect=404)
    await clerk.jetstream("STREAM.MSG.GET.ORDERS", {"seq": 2}, expect=403)
    await clerk.publish("$JS.API.STREAM.MSG.GET.ORDERS", '{"seq": 2}', expect=403)
    assert await clerk.names("streams") == ["ORDERS"]
    assert await clerk.names("consumers") == []
    await clerk.get("messages", stream="OTHER", expect=403)
    for route in ["clients", "leaves", "accounts", "subscriptions?server_id=N&cid=1"]:
        await clerk.get(route, expect=403)
    assert (await clerk.get("messages", stream="ORDERS", payload="for ann"))["messages"] == []
    await clerk.get("history/stream", stream="ORDERS")
    await clerk.get("history/stream", stream="ORDERS", consumer="C", expect=404)
    await clerk.publish("orders.public")
    await clerk.publish("orders.secret", expect=403)
    refusal = await clerk.jetstream("STREAM.PURGE.ORDERS", expect=403)
    assert "$JS.API.STREAM.PURGE.ORDERS" in refusal["detail"]
    assert "$LEVEE.API.GATEWAY" in (await clerk.get("gateway/v1/buses", expect=403))["detail"]


async def test_a_server_without_a_gateway_says_so(node):
    await node.api.get("gateway/v1/buses")
    await node.api.get("gateway/v1/streams/S/messages", expect=404)
    await node.api.request("PUT", "gateway/v1/buses/orders", {}, expect=403)
    node.kill()
    node.config.write_text(re.sub(r"event_gateway \{.*?\}", "", node.config.read_text(), flags=re.DOTALL))
    node.start()
    await node.ready()

    assert "no event gateway" in (await node.api.get("gateway/v1/buses", expect=404))["detail"]


async def test_a_user_sees_nothing_of_another_account(start, nats):
    nodes = await start(3, top=ACCOUNTS)
    ann, bob = await nodes[0].login("ann"), await nodes[0].login("bob")
    await ann.create_stream("ORDERS", "orders.>", num_replicas=3)
    await ann.publish("orders.1", "private")
    await ann.create_consumer("ORDERS", "billing")
    client = await nats(nodes[1], "ann", name="till")
    await (await client.jetstream().create_key_value(bucket="K")).put("key", b"private")
    await (await client.jetstream().create_object_store("O")).put("a", b"private")
    await bob.create_stream("LOANS", "loans")
    await nats(nodes[1], "bob", name="teller")
    ops = await nodes[0].login("ops")
    await until(lambda: has_names(ops, "streams", "KV_K", "LOANS", "OBJ_O", "ORDERS"))
    till = (await ops.get("clients", search="till"))["items"][0]

    assert await bob.names("streams") == ["LOANS"]
    assert await bob.names("clients") == ["teller"]
    assert await bob.names("consumers", account="SHOP") == []
    assert await bob.get("gateway/v1/buses") == {}
    assert await bob.names("accounts") == ["BANK"]
    await bob.get("stream", account="SHOP", name="ORDERS", expect=404)
    await bob.get("history/stream", account="SHOP", stream="ORDERS", expect=404)
    assert [server["name"] for server in (await bob.get("history/servers"))["servers"]] == ["n1"]
    assert (await ann.get("subscriptions", server_id=till["server_id"], cid=till["cid"]))["total"] > 0
    await bob.get("subscriptions", server_id=till["server_id"], cid=till["cid"], expect=404)
    await refuses(bob, [request for request in CONTENTS if "?" in request[1]] + ACTIONS[:4], 404)
    await bob.jetstream("STREAM.DELETE.ORDERS", expect=404)
    await bob.jetstream("SERVER.EVACUATE", {"peer": "n2"}, expect=403)
    await bob.post("disconnect", {"server_id": till["server_id"], "cid": till["cid"]}, expect=403)
    await ops.get("messages", stream="ORDERS", expect=404)

    nodes[1].kill()
    nodes[2].kill()

    async def names_orders(api):
        return "ORDERS" in json.dumps(await api.get("overview"))

    await until(lambda: names_orders(ann))
    assert not await names_orders(bob)


async def has_names(api, route, *names):
    return sorted(await api.names(route)) == list(names)


async def test_only_operators_get_the_reports_of_other_servers(start, nats):
    nodes = await start(3, top=ACCOUNTS)
    ann, ops = await nodes[0].login("ann"), await nodes[0].login("ops")
    await ann.create_stream("FAR", "far", placement={"tags": ["az:2"]})
    await nats(nodes[1], "ann", name="till")

    async def reported(api):
        return [server["name"] for server in (await api.get("overview"))["servers"] if server["report"]]

    assert await reported(ops) == ["n1", "n2", "n3"]
    assert await reported(ann) == await reported(nodes[0].api) == ["n1"]
    assert await nodes[0].api.names("streams") == await nodes[0].api.names("clients") == []
    assert await nodes[1].api.names("streams") == await ann.names("streams") == ["FAR"]


@pytest.mark.parametrize("top", ["", ACCOUNTS + "no_auth_user: ann"], ids=["no users", "no_auth_user"])
async def test_access_without_a_login_is_local(start, top):
    node = await start(top=top)
    await fill(node.api)
    assert (await node.api.get("session"))["access"] == "local"

    for headers in (
        {"host": f"rebound.example:{node.monitoring}"},
        {"x-forwarded-for": "192.0.2.1"},
        {"referer": "https://proxy.example/console/"},
    ):
        remote = node.api.with_headers(headers)
        assert "without a login" in (await remote.get("session"))["notice"]
        await refuses(remote, CONTENTS + ACTIONS, 401)
        await remote.post("session", {}, expect=400)
        await remote.post("session", {"user": "ann"}, expect=400)
        await remote.post("session", {"user": "any", "password": "any"}, expect=401)
        await remote.post("session", {"token": "any"}, expect=401)


async def test_requests_of_other_sites_are_refused(node, page, sink):
    await fill(node.api)
    await refuses(Api(node, {}), CONTENTS + ACTIONS, 403)
    await refuses(node.api.with_headers({"sec-fetch-site": "same-site"}), CONTENTS + ACTIONS, 403)
    sink.respond = lambda _: 200
    await page.goto(sink.url)

    outcomes = await page.evaluate(
        """url => Promise.allSettled([
            fetch(url + 'publish', {method: 'POST', mode: 'no-cors', body: '{"subject": "orders.1"}'}),
            fetch(url + 'publish', {method: 'POST', headers: {'Levee-Console': '1'},
                body: '{"subject": "orders.1"}'}),
            fetch(url + 'messages?stream=ORDERS', {headers: {'Levee-Console': '1'}}),
        ]).then(all => all.map(one => one.status))""",
        node.console + "api/",
    )

    assert outcomes == ["rejected"] * 3
    assert (await node.api.get("messages", stream="ORDERS"))["last_seq"] == 2


async def test_the_default_is_read_only_and_needs_a_login_and_the_mode_reloads(start):
    node = await start(mode="read_write")
    await fill(node.api)
    await node.api.jetstream("STREAM.SNAPSHOT.ORDERS", expect=403)

    await node.reload(mode=None)

    session = await node.api.get("session")
    assert (session["mode"], session["access"]) == ("read_only", "anonymous")
    assert "console: read_only" in session["notice"]
    await refuses(node.api, CONTENTS, 401)

    await node.reload(mode="read_only")

    await refuses(node.api, ACTIONS, 403)
    assert (await node.api.jetstream("STREAM.INFO.ORDERS"))["state"]["messages"] == 2

    await node.reload(mode="off")

    await refuses(node.api, [("GET", "session", None), *CONTENTS, *ACTIONS], 404)
    async with node.http.get(node.console) as response:
        assert response.status == 404


async def test_the_pages_are_compressed_cached_and_locked_down(start):
    node = await start()
    await node.restart(base="/nats")
    async with node.http.get(node.console.removesuffix("/")) as response:
        assert (str(response.url), response.content_type) == (node.console, "text/html")
        policy = response.headers["content-security-policy"]
        assert "default-src 'none'" in policy and "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy and "http" not in policy

    total = 0
    for name in ("", "console.js", "console.css", "icon.svg"):
        url = node.console + name
        async with node.http.get(url, headers={"accept-encoding": "identity"}) as response:
            plain, etag = await response.read(), response.headers["etag"]
            assert response.headers["x-content-type-options"] == "nosniff"
        async with node.http.get(url, headers={"accept-encoding": "gzip"}, auto_decompress=False) as response:
            compressed = await response.read()
        async with node.http.get(url, headers={"if-none-match": etag}) as response:
            assert response.status == 304
        assert gzip.decompress(compressed) == plain
        total += len(compressed)
    assert total < 200_000
    assert (await node.api.request("GET", "overview", expect=200)).headers["cache-control"] == "no-store"
    await node.api.get("nothing", expect=404)


@pytest.mark.parametrize("verify", [False, True])
async def test_https_serves_it_but_not_in_place_of_client_certificates(start, tmp_path, verify):
    node = await start()
    certs = tmp_path / "certs"
    arguments = ["certs", "--site", "east", "--server", "n1=127.0.0.1"]
    assert await (await asyncio.create_subprocess_exec(LEVEE, *arguments, cwd=tmp_path)).wait() == 0
    tls = f"cert_file: '{certs}/east/n1.pem', key_file: '{certs}/east/n1.key', ca_file: '{certs}/ca.pem'"
    await node.restart(top=f"{ACCOUNTS}\ntls {{ {tls}, verify: {verify} }}", scheme="https")

    async with node.http.post(
        node.console + "api/session",
        json={"user": "ann", "password": "pw"},
        headers=node.api.headers,
        ssl=ssl.create_default_context(cafile=certs / "ca.pem"),
    ) as response:
        assert response.status == (401 if verify else 200)
        assert ("client certificates" in await response.text()) == verify


async def test_a_public_port_without_tls_takes_no_password_that_tls_protects(start, tmp_path):
    node = await start()
    files = ", ".join(f"{key}: '{path}'" for key, path in Certificates(tmp_path).mutual.items())
    top = f"{ACCOUNTS}\ntls {{ {files} }}\nhttp: '0.0.0.0:{node.monitoring}'"

    await node.restart(top=top)
    refusal = await node.api.post("session", {"user": "ann", "password": "pw"}, expect=401)
    assert "unencrypted_ports: [http]" in refusal["detail"]

    await node.restart(top=top, levee="unencrypted_ports: [http]")
    await node.login("ann")


async def test_inputs_have_limits(node):
    await fill(node.api)

    for route, query, cause in [
        ("streams", {"limit": 201}, "1 to 200"),
        ("streams", {"sort": "color"}, "sort"),
        ("streams", {"search": "x" * 9000}, "8192"),
        ("clients", {"offset": 10_001}, "10000"),
        ("messages", {"stream": "a.b"}, "stream"),
        ("messages", {"stream": "ORDERS", "from": "yesterday"}, "from"),
        ("messages", {"stream": "ORDERS", "subject": "a..b"}, "subject"),
        ("object", {"bucket": "O", "name": "x" * 1025}, "1024"),
    ]:
        assert cause in (await node.api.get(route, expect=400, **query))["detail"]
    await node.api.post("session", {"token": "x" * 70_000}, expect=413)
    await node.api.post("publish", b"{", expect=400)
    await node.api.publish("orders.1", "x" * (2**20 + 1), expect=413)
    await node.api.publish("orders.*", expect=400)
    await node.api.publish("orders.1", headers=[["A", "b\r\nNats-Rollup: all"]], expect=400)
    await node.api.post("redrive", {"stream": "ORDERS", "seqs": [1] * 201}, expect=400)
    assert (await node.api.get("messages", stream="ORDERS"))["last_seq"] == 2


@pytest.mark.slow
async def test_unfinished_requests_leave_the_port_to_health_checks(node):
    head = "POST /console/api/session HTTP/1.1\r\nHost: localhost\r\nLevee-Console: 1\r\n"
    head += "Content-Length: 9\r\n\r\n"
    connections = [await asyncio.open_connection("127.0.0.1", node.monitoring) for _ in range(65)]
    for _, writer in connections:
        writer.write(head.encode())

    lines = [asyncio.create_task(reader.readline()) for reader, _ in connections]
    first = await next(asyncio.as_completed(lines))

    assert b" 429 " in first
    await node.ready()
    for _, writer in connections:
        writer.close()
    await asyncio.gather(*lines, return_exceptions=True)
