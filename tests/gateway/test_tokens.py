"""The short-lived tokens of browsers. The console's suite uses them in a real one."""

from support.harness import basic, blocks, event, take

EVENTS = "/v1/buses/orders/events"


def users(password="pw"):
    return f"""authorization {{ users: [
      {{user: ann, password: {password}}}
      {{user: sender, password: pw, permissions: {{publish: ["bus.>", "$JS.API.STREAM.>"]}}}}
    ] }}"""


async def issue(node, expect=201, user="ann", **spec):
    return await node.request("POST", "/v1/tokens", {"bus": "orders", **spec}, basic(user), expect)


async def test_a_token_works_on_any_server_and_only_for_what_it_names(start):
    nodes = await start(3, top=users())
    await nodes[0].create("/v1/buses/orders", headers=basic("ann"))
    await nodes[0].send([event(1, "eu"), event(2, "us")], headers=basic("ann"))
    token = (await issue(nodes[0], subject="bus.orders.us")).body["token"]
    query = f"?from=all&subject=bus.orders.us&access_token={token}"

    for node in reversed(nodes):
        async with node.http.get(node.url + EVENTS + query) as response:
            assert (await take(response, 1))[0][0] == 2
    node = nodes[1]
    for method, path in [
        ("GET", EVENTS + query.replace("orders.us", "orders.eu")),
        ("GET", "/v1/buses/other/events" + query),
        ("GET", "/v1/streams/orders/events" + query),
        ("GET", "/v1/streams/BUS_orders/messages" + query),
        ("POST", "/v1/tokens" + query),
    ]:
        assert token not in (await node.request(method, path, expect=403)).body["detail"]
    for forged in ["", "x", token[:-8], token.split(".")[0] + ".AAAA", "QQ." + token.split(".")[1]]:
        refused = await node.request("GET", f"{EVENTS}?access_token={forged}", expect=401)
        assert refused.headers["www-authenticate"] == "Bearer"
    await issue(node, 403, "sender")
    for spec in [{"ttl": "2h"}, {"ttl": "0s"}, {"stream": "S"}, {"subject": "a..b"}, {"subject": "a" * 4000}]:
        await issue(node, 400, **spec)
    assert not any(token in node.log.read_text() for node in nodes)


async def test_a_token_and_its_readers_end_with_its_time_or_its_user(start):
    node = await start(top=users())
    await node.create("/v1/buses/orders", headers=basic("ann"))
    set_cookie = await issue(node, cookie=True)
    cookie = {"cookie": "other=1; " + set_cookie.headers["set-cookie"].split(";")[0]}
    brief = f"{EVENTS}?access_token={(await issue(node, ttl='2s')).body['token']}"
    assert "token" not in set_cookie.body and "HttpOnly" in set_cookie.headers["set-cookie"]

    async with node.http.get(node.url + brief) as response:
        # On a slow machine it has expired already.
        if response.status == 200:
            assert [block async for block in blocks(response)][-1] == {"": "the token has expired"}
    assert "expired" in (await node.request("GET", brief, expect=401)).body["detail"]

    await node.request("GET", "/v1/buses", headers=cookie, expect=401)
    async with node.http.get(node.url + EVENTS, headers=cookie) as response:
        await node.reload(top=users("changed"))
        assert [block async for block in blocks(response)][-1] == {"": "users or permissions have changed"}
    await node.request("GET", EVENTS, headers=cookie, expect=401)
    await node.reload(top=users().replace("ann", "bob"))
    await node.request("GET", EVENTS, headers=cookie, expect=401)
