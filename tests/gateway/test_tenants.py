"""Each account has a share of connections and memory, and requests without credentials have a small budget."""

import asyncio
import contextlib
import hashlib
import hmac
import json
import re
import socket
import subprocess
from pathlib import Path

import pytest
from support.harness import LEVEE, TIMEOUT, basic, event, take, until

ACCOUNTS = """accounts {{
  A {{ users [{{ user: a, password: pw }}], jetstream: enabled, {} }}
  B {{ users [{{ user: b, password: pw }}], jetstream: enabled }}
  OPS {{ users [{{ user: ops, password: pw }}] }}
}}
system_account: OPS"""
A, B = basic("a"), basic("b")
HOOK = {"bus": "orders", "dialect": "github", "secrets": ["secret"]}
# A quarter of them is for connections.
FILES = 1024
# What the server may have resident while one account fills its shares. `reference/security.md` states it.
MEMORY_MIB_MAX = 1024


class HungSink:
    """Accepts connections, and neither reads nor responds."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}/"


class Stalled:
    """Clients that send the start of a request, and then neither send nor read."""

    def __init__(self):
        self.sockets = []

    async def send(self, node, request, headers, body=b""):
        client, loop = socket.socket(), asyncio.get_running_loop()
        self.sockets.append(client)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setblocking(False)
        lines = [
            f"{request} HTTP/1.1",
            "host: 127.0.0.1",
            *(f"{name}: {value}" for name, value in headers.items()),
        ]
        # The server may refuse or evict it.
        with contextlib.suppress(ConnectionError):
            await loop.sock_connect(client, ("127.0.0.1", node.gateway))
            await loop.sock_sendall(client, "\r\n".join([*lines, "", ""]).encode() + body)

    async def upload(self, node, path, headers=None):
        await self.send(
            node, f"POST {path}", {"content-length": 1 << 20, **(headers or {})}, bytes(1_048_000)
        )


@pytest.fixture
def hung():
    sink = HungSink()
    with sink.listener:
        yield sink


@pytest.fixture
def stalled():
    clients = Stalled()
    yield clients
    for client in clients.sockets:
        client.close()


@pytest.fixture
def start_with_few_files(new_node):
    async def start(**settings):
        node = new_node("n1")
        node.launcher = ["prlimit", f"--nofile={FILES}"]
        node.configure([node], **settings)
        node.start()
        await node.ready()
        return node

    return start


async def exhausted(node, account):
    """The resources of which an account has used up its share."""
    lines = [line for line in (await node.metrics()).splitlines() if f'account="{account}"' in line]
    found = (re.match(r'levee_gateway_share_exhausted_total\{.*resource="(\w+)"', line) for line in lines)
    return {match[1] for match in found if match}


async def until_exhausted(node, account, *resources):
    async def has_used_them_up():
        return set(resources) <= await exhausted(node, account)

    await until(has_used_them_up)


async def post_signed(node, delivery, size=0):
    body = json.dumps({"padding": "x" * size})
    signature = "sha256=" + hmac.new(b"secret", body.encode(), hashlib.sha256).hexdigest()
    headers = {"x-hub-signature-256": signature, "x-github-event": "push", "x-github-delivery": delivery}
    await node.request("POST", "/v1/hooks/gh", body, headers, expect=202)


async def readers(node):
    async with node.http.get(f"http://127.0.0.1:{node.monitoring}/connz?auth=true") as response:
        return [client for client in (await response.json())["connections"] if client.get("type") == "http"]


async def set_up_the_worst(node, hung):
    """Account A's triggers want 1 GB of events and 1800 connections, and its programs never end."""

    async def trigger(bus, name, **spec):
        spec = {
            "sink": hung.url,
            "from": "all",
            "max_in_flight": 1024,
            "delivery": {"timeout": "PT5M"},
            **spec,
        }
        await node.create(f"/v1/buses/{bus}/triggers/{name}", spec, A)

    for bus in ("large", "small", "few"):
        await node.create(f"/v1/buses/{bus}", headers=A)
    for number in range(32):
        await node.send(event(number, data={"s": "a" * 900_000}), "large", A)
    await node.send([event(number) for number in range(100)], "small", A)
    await node.send([event(number) for number in range(2)], "few", A)
    await trigger("few", "recursion", transform="def f(g): f(g); f(.)")
    await trigger("few", "memory", transform='.data = ("a" | test("(a)" * 12000))')
    await trigger("small", "inflation", transform='.data = "x" * 900000')
    for number in range(36):
        await trigger("large", f"t{number}", format="json" if number == 0 else "binary")
    for number in range(6):
        await trigger("small", f"t{number}")
    await trigger("large", "filter", filters=[{"data": {"s": [{"wildcard": "*" + "a" * 250 + "b"}] * 8}}])
    await until_exhausted(node, "A", "transformed_events")


async def do_the_worst(node, stalled):
    await until_exhausted(node, "A", "events", "sink_connections")
    for _ in range(4):
        await stalled.send(node, "GET /v1/buses/large/events?from=all", A)
    for _ in range(16):
        await stalled.upload(node, "/v1/buses/large", A)
        await stalled.upload(node, "/v1/hooks/gh")
    for _ in range(FILES // 8):
        await stalled.send(node, "POST /v1/buses/small", {**A, "content-length": 1})
    await until_exhausted(node, "A", "connections")


async def work_without_an_error(node, sink, name):
    """Account B publishes in three ways, and gets each event in three."""
    client = await node.nats(user="b", password="pw")
    stream = client.jetstream(timeout=TIMEOUT)
    consumer = await stream.pull_subscribe("bus.orders.>", "worker", stream="BUS_orders")
    async with node.http.get(node.url + "/v1/buses/orders/events", headers=B) as reader:
        assert reader.status == 200
        before = len(sink.received)

        await node.send([event(f"{name}-{number}") for number in range(20)], headers=B)
        await post_signed(node, name, 10_000)
        await stream.publish("bus.orders.raw", b"x" * 10_000)

        await take(reader, 22)
    for _ in range(22):
        await (await consumer.fetch(1, TIMEOUT))[0].ack_sync(TIMEOUT)
    await client.close()

    async def status_when_done():
        status = (await node.get("/v1/buses/orders/triggers/t", B))["status"]
        return status.get("lag") == 0 and len(sink.received) >= before + 22 and status

    assert "last_error" not in await until(status_when_done)


def peak_memory_mib(node):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) >> 10


@pytest.mark.slow
async def test_an_account_that_does_its_worst_does_not_affect_another(
    start_with_few_files, sink, hung, stalled
):
    node = await start_with_few_files(top=ACCOUNTS.format(""))
    await node.create("/v1/buses/orders", {"schema_mode": "enforce"}, B)
    await node.create("/v1/buses/orders/types/order.created", {"schema": {"type": ["object", "null"]}}, B)
    await node.create("/v1/buses/orders/triggers/t", {"sink": sink.url, "transform": '.checked = "yes"'}, B)
    await node.create("/v1/hooks/gh", HOOK, B)
    await set_up_the_worst(node, hung)

    for name in ("first", "restarted"):
        if name == "restarted":
            node.kill()
            node.start()
            await node.ready()
        await do_the_worst(node, stalled)
        await work_without_an_error(node, sink, name)

        assert peak_memory_mib(node) < MEMORY_MIB_MAX
        assert "rejecting connections" not in node.log.read_text()


@pytest.mark.usefixtures("without_hold")
async def test_deliveries_wait_for_a_connection_without_using_up_attempts(start_with_few_files, sink):
    node = await start_with_few_files()
    await node.create("/v1/buses/orders")
    released = asyncio.Event()

    async def respond(_):
        await released.wait()
        return 204

    sink.respond = respond
    for name in "abcd":
        spec = {
            "sink": f"{sink.url}/{name}",
            "max_in_flight": 100,
            "delivery": {"retry": 0, "timeout": "PT5M"},
        }
        await node.create(f"/v1/buses/orders/triggers/{name}", spec)

    await node.send([event(number) for number in range(100)])
    await until_exhausted(node, "$G", "sink_connections")
    await until(lambda: len(sink.received) >= FILES // 16)
    assert len(sink.received) <= FILES // 8
    released.set()

    for name in "abcd":
        assert sorted(int(one.id) for one in await sink.wait(100, f"/{name}")) == list(range(100))
        assert "last_error" not in await node.status(name)


async def test_a_sink_may_speak_http2(node, new_node, tmp_path):
    """The sink is another server's gateway, which prefers HTTP/2."""
    await asyncio.to_thread(subprocess.run, [LEVEE, "certs", "--dir", tmp_path / "certs"], check=True)
    files, other = tmp_path / "certs/main/n1", new_node("other")
    other.configure([other], gateway=f"tls {{ cert_file: '{files}.pem', key_file: '{files}.key' }}")
    other.start()
    await other.ready()
    client = await other.nats()
    stream = client.jetstream(timeout=TIMEOUT)
    await stream.add_stream(name="IN", subjects=["in"])
    auth = {"ca": (tmp_path / "certs/ca.pem").read_text()}
    await node.create(
        "/v1/buses/orders/triggers/t",
        {"sink": f"https://127.0.0.1:{other.gateway}/v1/subjects/in", "auth": auth, "max_in_flight": 16},
    )

    await node.send([event(number, data=number) for number in range(100)])

    async def has_all():
        return (await stream.stream_info("IN")).state.messages >= 100

    await until(has_all)
    await client.close()


async def test_readers_are_connections_of_their_account(start):
    node = await start(top=ACCOUNTS.format("limits { max_connections: 2 }"), gateway="max_open_streams: 8")
    for user in (A, B):
        await node.create("/v1/buses/orders", headers=user)
    client = await node.nats(user="a", password="pw")
    path = "/v1/buses/orders/events"

    reader = await node.http.get(node.url + path, headers=A)
    assert "max_connections" in (await node.request("GET", path, headers=A, expect=503)).body["detail"]
    await node.send(event(1), headers=A)
    await take(reader, 1)

    [shown] = await readers(node)
    assert [shown[key] for key in ("account", "authorized_user", "out_msgs")] == ["A", "a", 1]
    operator = await node.nats(user="ops", password="pw")
    server = json.loads((await operator.request("$SYS.REQ.SERVER.PING", b"", TIMEOUT)).data)["server"]["id"]
    await operator.request(
        f"$SYS.REQ.SERVER.{server}.KICK", json.dumps({"cid": shown["cid"]}).encode(), TIMEOUT
    )
    assert (await reader.content.read()).endswith(b": Kicked\n\n")

    async def none_is_left():
        return not await readers(node) and "levee_gateway_open_streams 0" in await node.metrics()

    await until(none_is_left)
    of_b = [await node.http.get(node.url + path, headers=B) for _ in range(8)]
    assert [response.status for response in of_b] == [200] * 6 + [503] * 2
    assert (await node.http.get(node.url + path, headers=A)).status == 200
    await client.close()
    await operator.close()


async def test_a_signed_hook_evicts_stalled_uploads(start, stalled):
    node = await start(top=ACCOUNTS.format(""))
    await node.create("/v1/buses/orders", headers=B)
    await node.create("/v1/hooks/gh", HOOK, B)

    for _ in range(70):
        await stalled.upload(node, "/v1/hooks/gh")
    await until_exhausted(node, "", "unauthenticated_requests")

    await post_signed(node, "d1", 900_000)
    await node.send(event(1, data="x" * 900_000), headers=B)
    oldest = await asyncio.get_running_loop().sock_recv(stalled.sockets[0], 100)
    assert b" 503 " in oldest


@pytest.mark.slow
@pytest.mark.usefixtures("without_hold")
async def test_a_trigger_gets_a_reserve_and_says_so_when_clients_hold_all_descriptors(new_node, sink):
    node = new_node("n1")
    node.launcher = ["prlimit", f"--nofile={FILES // 2}"]
    node.configure([node])
    node.start()
    await node.ready()
    await node.create("/v1/buses/orders")
    await node.create("/v1/buses/orders/triggers/t", {"sink": sink.url, "delivery": {"retry": 0}})

    async def last_error():
        return (await node.status("t")).get("last_error")

    with contextlib.ExitStack() as clients:
        # The requests below reuse the HTTP connection of those above.
        for _ in range(FILES // 8):
            client = clients.enter_context(socket.create_connection(("127.0.0.1", node.port), TIMEOUT))
            with contextlib.suppress(ConnectionError), client.makefile("rb") as lines:
                lines.readline()
                client.sendall(b'CONNECT {"verbose": false}\r\nPING\r\n')
                lines.readline()
        is_released = asyncio.Event()

        async def respond(delivery):
            await is_released.wait()
            return 204

        sink.respond = respond
        await node.send([event(number) for number in range(40)])
        await sink.wait(16)
        assert "all file descriptors for connections are in use" in (await until(last_error))["error"]

        is_released.set()
        assert sorted(int(delivery.id) for delivery in await sink.wait(40)) == list(range(40))
