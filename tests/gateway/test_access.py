"""Resources, and who may do what: accounts, permissions, certificates, origins and sink addresses."""

import asyncio
import json
import ssl
import subprocess

from support.harness import LEVEE, Sink, basic, blocks, event, until

ACCOUNTS = """accounts {
  A { jetstream: enabled, users: [
    {user: admin, password: pw}
    {user: sender, password: pw, permissions: {publish: "bus.orders.order.>"}}
    {user: reader, password: pw, permissions: {publish: "$JS.API.CONSUMER.CREATE.BUS_orders.>"}}
  ] }
  B { jetstream: enabled, users: [{user: other, password: pw}] }
}"""


async def test_resources_have_etags_survive_a_restart_and_are_deleted_whole(start, sink):
    node = await start()
    created = await node.create("/v1/buses/orders", {"max_age": "1d"})
    await node.create("/v1/buses/orders/triggers/t", {"sink": sink.url, "auth": {"bearer": "hush"}})
    same = await node.request("PUT", "/v1/buses/orders", {"max_age": "1d"}, expect=200)
    current = {"if-match": created.headers["etag"]}

    assert same.headers["etag"] == created.headers["etag"]
    await node.request("PUT", "/v1/buses/orders", {"max_age": "1m"}, current, expect=200)
    await node.request("DELETE", "/v1/buses/orders", None, current, expect=412)
    unknown = await node.request("PUT", "/v1/buses/orders", {"rate_limit": {"rps": 1}}, expect=400)
    assert unknown.body["errors"][0]["pointer"] == "/rate_limit/rps"

    node.kill()
    node.start()
    await node.ready()
    read = await node.get("/v1/buses/orders/triggers/t")
    assert "hush" not in json.dumps(read) and await node.get("/v1/buses") == {"orders": {"max_age": "1m"}}
    await node.request("PUT", "/v1/buses/orders/triggers/t", read, expect=200)
    await node.send(event(1))
    assert (await sink.wait(1))[0].headers["authorization"] == "Bearer hush"

    await node.request("DELETE", "/v1/buses/orders", expect=204)
    assert await (await node.nats()).jetstream().streams_info() == []
    await node.create("/v1/buses/orders")
    assert await node.get("/v1/buses/orders/triggers") == {}


async def test_a_bus_on_an_existing_stream_leaves_it_alone(node):
    streams = (await node.nats()).jetstream()
    await streams.add_stream(name="SHOP", subjects=["shop.>"])

    await node.request("PUT", "/v1/buses/shop", {"stream": "SHOP"}, expect=400)
    await node.create("/v1/buses/shop", {"stream": "SHOP", "subject": "shop.{type}"})
    await node.send(event(1), bus="shop")
    assert "atomic" in (await node.send([event(2), event(3)], bus="shop", expect=400))["detail"]
    await node.request("DELETE", "/v1/buses/shop", expect=204)

    assert (await streams.get_msg("SHOP", 1)).subject == "shop.order.created"


async def test_users_have_their_nats_accounts_and_permissions(start, sink):
    node = await start(top=ACCOUNTS)
    await node.create("/v1/buses/orders", headers=basic("admin"))

    for user, status in [(None, 401), ("nobody", 401), ("reader", 403), ("other", 404), ("sender", 202)]:
        await node.send(event(1), headers=basic(user) if user else None, expect=status)
    await node.send(event(2), headers=basic("sender", "wrong"), expect=401)
    await node.send([event(2), event(3, "refund")], headers=basic("sender"), expect=403)
    for method, path in [
        ("PUT", "/v1/buses/orders"),
        ("DELETE", "/v1/buses/orders"),
        ("PUT", "/v1/buses/orders/triggers/t"),
        ("GET", "/v1/buses/orders/events"),
        ("GET", "/v1/streams/BUS_orders/messages"),
    ]:
        await node.request(method, path, headers=basic("sender"), expect=403)
    await node.request("GET", "/v1/streams/BUS_orders/messages", headers=basic("other"), expect=404)
    assert await node.get("/v1/buses", basic("other")) == {}

    # A trigger publishes with the permissions of the user that wrote it.
    await node.create("/v1/buses/audit", headers=basic("admin"))
    await node.create("/v1/buses/orders/triggers/t", {"sink": "bus:audit", "from": "all"}, basic("reader"))

    async def last_error():
        return (await node.get("/v1/buses/orders/triggers/t", basic("reader")))["status"].get("last_error")

    assert "permission" in (await until(last_error))["error"]
    assert (await node.get("/v1/streams/BUS_audit/messages", basic("admin")))["messages"] == []


async def test_a_reload_ends_the_streams_of_a_removed_user(start):
    node = await start(top=ACCOUNTS)
    await node.create("/v1/buses/orders", headers=basic("admin"))

    async with node.http.get(node.url + "/v1/buses/orders/events", headers=basic("reader")) as response:
        await node.reload(top=ACCOUNTS.replace("reader", "another"))
        assert [block async for block in blocks(response)][-1] == {"": "users or permissions have changed"}
    await node.request("GET", "/v1/buses/orders/events", headers=basic("reader"), expect=401)


async def test_only_listed_origins_are_served(start):
    node = await start(top="authorization { token: t0k }", gateway="allowed_origins: ['https://app.example']")
    token = {"authorization": "Bearer t0k"}
    await node.create("/v1/buses/orders", headers=token)

    preflight = await node.request(
        "OPTIONS", "/v1/buses/orders", None, {"origin": "https://app.example"}, 204
    )
    await node.send(event(1), headers={**token, "origin": "https://app.example"})
    await node.send(event(2), headers={**token, "origin": "https://other.example"}, expect=403)

    assert preflight.headers["access-control-allow-origin"] == "https://app.example"


async def test_a_private_sink_needs_the_line_that_its_refusal_names(start, sink):
    node = await start(gateway="")
    await node.create("/v1/buses/orders")
    path, by_name = "/v1/buses/orders/triggers/t", f"http://localhost:{sink.port}"
    spec = {"sink": by_name, "delivery": {"onOutage": "deadLetter", "retry": 0}}

    for refused in ({"sink": sink.url}, {"sink": "subject:a", "delivery": {"deadLetterSink": by_name}}, spec):
        refusal = (await node.request("PUT", path, refused, expect=400)).body["detail"]
    line = refusal.split("`")[1]
    assert line.startswith('allow_sinks: ["public", ')
    await node.reload(gateway=line)
    await node.create(path, spec)

    async def reason():
        return (await node.status("t")).get("reason")

    await node.reload(gateway="")
    assert f"its sink {by_name} is forbidden" in await until(reason)
    await node.send(event(1))
    assert line in await reason() and not sink.received
    command = [LEVEE, "check", "-c", node.config]
    checked = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert f"trigger t of bus orders in account $G may not call its sink {by_name}" in checked.stdout
    assert line in checked.stdout and checked.returncode == 3
    await node.reload(gateway=line)
    checked = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout
    await sink.wait(1)
    assert await node.messages("DEAD_orders") == []
    own = await node.request("PUT", path, {"sink": f"http://127.0.0.1:{node.monitoring}"}, expect=400)
    assert "listener of this server" in own.body["detail"]


async def test_certificates_identify_clients_over_http2_and_triggers_to_sinks(start, tmp_path):
    certs = tmp_path / "certs"
    await asyncio.to_thread(
        subprocess.run, [LEVEE, "certs", "--dir", certs, "--site", "s", "--server", "n=127.0.0.1"], check=True
    )
    ca, cert, key = certs / "ca.pem", certs / "s" / "n.pem", certs / "s" / "n.key"
    tls = f"tls {{ cert_file: '{cert}', key_file: '{key}', ca_file: '{ca}', verify_and_map: true }}"
    node = await start(
        top="authorization { users: [{user: n}] }", gateway=f"{tls}, allow_sinks: ['127.0.0.1']"
    )
    mutual = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
    mutual.load_cert_chain(cert, key)
    mutual.verify_mode = ssl.CERT_REQUIRED
    sink = await Sink().start(mutual)
    auth = {"ca": ca.read_text(), "client_certificate": {"cert": cert.read_text(), "key": key.read_text()}}

    async def curl(method, path, body, identity=("--cert", cert, "--key", key)):
        process = await asyncio.create_subprocess_exec(
            *(
                "curl",
                "-s",
                "--noproxy",
                "*",
                "--cacert",
                ca,
                *identity,
                "-X",
                method,
                "-d",
                json.dumps(body),
            ),
            *("-H", "content-type: application/cloudevents+json", "-o", "/dev/null"),
            *("-w", "%{http_version} %{http_code}", f"https://127.0.0.1:{node.gateway}{path}"),
            stdout=subprocess.PIPE,
        )
        return (await process.communicate())[0].decode()

    assert (await curl("PUT", "/v1/buses/orders", {}, identity=())).endswith(" 000")
    assert await curl("PUT", "/v1/buses/orders", {}) == "2 201"
    trigger = {"sink": f"https://127.0.0.1:{sink.port}", "auth": auth}
    assert await curl("PUT", "/v1/buses/orders/triggers/t", trigger) == "2 201"
    assert await curl("POST", "/v1/buses/orders", event(1)) == "2 202"
    assert (await sink.wait(1))[0].id == "1"
    await sink.runner.cleanup()
