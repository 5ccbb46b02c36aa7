"""A scripted peer breaks the protocol. That closes its connection, and no other."""

import asyncio
import contextlib
import json

import pytest
from clusters import NATS_CLI, join, run
from support.harness import until
from traffic import PATIENCE, sync, unique


@pytest.fixture(scope="module")
async def pair(new_servers):
    async with new_servers("pair") as servers:
        settings = {"gateway": "authorization { user: gw, password: pw }", "login": "gw:pw@"}
        yield await join(servers.cluster("east"), servers.cluster("west"), **settings)


@pytest.fixture
async def node(pair):
    """The server under test. Its connections with the other cluster must outlast the test."""
    (east,), (west,) = pair

    async def connections():
        return (await east.outbound())["west"]["cid"], (await west.outbound())["east"]["cid"]

    before = await connections()
    yield east
    here, there = await east.client(), await west.client()
    await sync(here, there)
    await sync(there, here)
    assert await connections() == before


def operation(verb, fields):
    return f"{verb} {json.dumps(fields)}\r\n".encode()


def info(cluster, **changes):
    server = {"server_id": unique().upper(), "server_name": f"{cluster}1", "version": "2.15.1", "proto": 3}
    gateway = {"gateway": cluster, "headers": True, "gateway_nrp": True, "gateway_iom": True}
    return operation("INFO", server | gateway | changes)


def connect(cluster, password="pw"):
    return operation(
        "CONNECT", {"name": unique().upper(), "gateway": cluster, "user": "gw", "pass": password}
    )


class Peer:
    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    async def read_until(self, last=None):
        """Whether that line arrives before the server closes the connection."""
        async with asyncio.timeout(PATIENCE):
            with contextlib.suppress(ConnectionError):
                while line := await self.reader.readline():
                    if line == last:
                        return True
        return False

    async def is_accepted(self, text):
        """Whether a PING after the text is answered."""
        self.writer.write(text + b"PING\r\n")
        return await self.read_until(b"PONG\r\n")


@contextlib.asynccontextmanager
async def dial(node):
    reader, writer = await asyncio.open_connection("127.0.0.1", node.gateway)
    with contextlib.closing(writer):
        verb, _, fields = (await asyncio.wait_for(reader.readline(), PATIENCE)).partition(b" ")
        offered = json.loads(fields)
        assert (verb, offered["gateway"]) == (b"INFO", node.cluster.name)
        assert offered["headers"] and offered["gateway_nrp"] and offered["gateway_iom"]
        yield Peer(reader, writer)


async def test_a_peer_that_follows_the_protocol_is_served(node, name):
    client = await node.client()
    subscription = await client.subscribe(name)
    await client.flush()

    async with dial(node) as peer:
        peer.writer.write(connect(name) + info(name))
        assert await peer.read_until(f"RS+ SHOP {name}\r\n".encode())
        # An unknown account is no error: clusters are reloaded one at a time.
        assert await peer.is_accepted(f"RMSG NONE {name} 2\r\nno\r\nRMSG SHOP {name} 3\r\nyes\r\n".encode())

    assert (await subscription.next_msg(PATIENCE)).data == b"yes"


async def test_a_handshake_has_a_deadline(node, name):
    async with dial(node) as silent, dial(node) as halfway, dial(node) as slow:
        halfway.writer.write(connect(name))
        slow.writer.write(b"CONNECT {")
        closed = asyncio.create_task(slow.read_until())
        while not closed.done():
            slow.writer.write(b" ")
            await asyncio.wait([closed], timeout=0.1)

        await asyncio.gather(closed, silent.read_until(), halfway.read_until())


HANDSHAKES = {
    "no_interest_only_mode": connect("south") + info("south", gateway_iom=False),
    "wrong_password": connect("south", "other") + info("south"),
    "the_own_cluster": connect("east") + info("east", server_name="impostor"),
    "no_connect": b"",
    "not_json": b"CONNECT {\r\n",
    "too_long": connect("south" * 60_000) + info("south"),
}


@pytest.mark.parametrize("handshake", HANDSHAKES)
async def test_a_bad_handshake_is_refused(node, name, handshake):
    client = await node.client()
    subscription = await client.subscribe(name)
    await client.flush()

    async with dial(node) as peer:
        assert not await peer.is_accepted(HANDSHAKES[handshake] + f"RMSG SHOP {name} 0\r\n\r\n".encode())

    await client.flush()
    assert subscription.pending_msgs == 0


FRAMES = {
    "unknown_operation": b"BOGUS\r\n",
    "client_operation": b"PUB orders 0\r\n\r\n",
    "missing_fields": b"RMSG SHOP\r\n",
    "size_is_no_number": b"RMSG SHOP orders many\r\n",
    "size_overflows": b"RMSG SHOP orders 99999999999999999999999\r\n",
    "above_max_pending": b"RMSG SHOP orders 1000000000\r\n",
    "payload_above_size": b"RMSG SHOP orders 2\r\nlonger\r\n",
    "headers_above_size": b"HMSG SHOP orders 20 2\r\nno\r\n",
    "info_is_not_json": b"INFO {\r\n",
    "line_too_long": b"RMSG SHOP " + b"s" * 70_000 + b" 0\r\n\r\n",
    "endless_line": b"RMSG SHOP " + b"s" * 70_000,
}


@pytest.mark.parametrize("frame", FRAMES)
async def test_a_malformed_frame_closes_its_connection(node, name, frame):
    async with dial(node) as peer:
        assert await peer.is_accepted(connect(name) + info(name))

        peer.writer.write(FRAMES[frame])

        await peer.read_until()


async def test_a_client_on_the_gateway_port_is_refused(node):
    url = f"nats://gw:pw@127.0.0.1:{node.gateway}"

    output = await run(NATS_CLI, "--no-context", "-s", url, "publish", "orders", "x", expect=1)

    assert "gateway port" in output


async def test_a_dialed_peer_without_interest_only_mode_is_refused(servers):
    east, old = servers.cluster("east"), servers.cluster("old")
    accepted = asyncio.Queue()
    listen = asyncio.start_server(lambda *ends: accepted.put_nowait(Peer(*ends)), "127.0.0.1", old[0].gateway)
    with contextlib.closing(await listen):
        east.start(dials=[old])
        await east.ready()
        await until(accepted.qsize)
        peer = accepted.get_nowait()

    with contextlib.closing(peer.writer):
        assert not await peer.is_accepted(info("old", gateway_iom=False))
    assert await east[0].misses(old)
