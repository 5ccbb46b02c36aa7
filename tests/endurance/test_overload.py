"""Overload slows the publishers that cause it, and does nothing else."""

import asyncio
import json
import os
import re
from pathlib import Path

import pytest
from support.faults import preloading
from support.harness import TIMEOUT, until

MIB = 1 << 20
BODY = os.urandom(MIB // 4)
CONNECT = b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\n'


class Volumes:
    """The volumes of servers that start with `launcher`. See `../console/volume.c`."""

    def __init__(self, directory):
        self.launcher = [*preloading("volume", directory), f"VOLUME={directory}"]
        self.rate, self.hung, self.log = (directory / name for name in ("rate", "hung", "reads"))
        self.log.touch()

    def reads(self):
        return [int(size) for size in self.log.read_text().split()]


@pytest.fixture
def volumes(tmp_path):
    return Volumes(tmp_path)


async def create_streams(node, count):
    """Returns a client, and the names of the streams, which are also their subjects."""
    client, names = await node.nats(), [f"S{number}" for number in range(count)]
    for name in names:
        await client.jetstream(timeout=TIMEOUT).add_stream(name=name, num_replicas=3)
    return client, names


async def flood(nodes, streams, mebibytes):
    """Publishes that much to each stream without waiting for acks, and checks that all of it is stored."""
    count = mebibytes * MIB // len(BODY)

    async def publish(node, stream):
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        writer.write(CONNECT + f"SUB acks.{stream} 1\r\n".encode())
        message = f"PUB {stream} acks.{stream} {len(BODY)}\r\n".encode() + BODY + b"\r\n"

        async def send():
            for _ in range(count):
                writer.write(message)
                await writer.drain()

        async def receive():
            for _ in range(count):
                await asyncio.wait_for(reader.readuntil(b"MSG acks."), TIMEOUT)
                ack = await reader.readexactly(int((await reader.readline()).split()[-1]))
                assert b'"seq"' in ack, ack
                assert b'"error"' not in ack, ack

        await asyncio.gather(send(), receive())
        writer.close()

    await asyncio.gather(*(publish(nodes[at % len(nodes)], stream) for at, stream in enumerate(streams)))


async def create_reader(client, stream, name):
    """Creates a consumer, and returns a request for all its messages."""
    await client.jetstream(timeout=TIMEOUT).add_consumer(stream, durable_name=name, ack_policy="none")
    pull = json.dumps({"batch": 100_000})
    subject = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{name}"
    return f"SUB read.{name} 1\r\nPUB {subject} read.{name} {len(pull)}\r\n{pull}\r\n".encode()


async def send_and_stall(node, request):
    _, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(CONNECT + request)
    return writer


def peak_mebibytes(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10


@pytest.mark.slow
async def test_a_flood_is_not_read_back_and_a_quiet_stream_is_served_beside_it(start, volumes):
    nodes = await start(volumes.launcher)
    client, (quiet, *busy) = await create_streams(nodes[0], 13)
    volumes.rate.write_text("20")

    flooding, served = asyncio.create_task(flood(nodes, busy, 24)), 0
    while not flooding.done():
        await client.jetstream().publish(quiet, b"x", timeout=TIMEOUT)
        served += 1
    await flooding

    stored, read = len(nodes) * len(busy) * 24, sum(volumes.reads()) // MIB
    print(f"stored {stored} MiB, read {read} MiB, and served {served} quiet publishes")
    assert read < stored / 5
    # The servers admit at most a sixth of the flood ahead of each.
    assert served >= 6
    await client.close()


async def test_servers_answer_while_more_reads_hang_than_they_have_workers(start, volumes):
    nodes = await start([*volumes.launcher, "TOKIO_WORKER_THREADS=2"], levee="cache_size: 16MB")
    client, streams = await create_streams(nodes[0], 15)
    await flood(nodes, streams, 1)
    # Pushes the first messages out of the caches.
    await flood(nodes, streams, 3)
    requests = [await create_reader(client, stream, stream) for stream in streams]

    before = len(volumes.reads())
    volumes.hung.touch()
    readers = [await send_and_stall(nodes[0], request) for request in requests]
    # Some streams may still be cached. With this many reads, one server has more of them than workers.
    await until(lambda: len(volumes.reads()) - before > 2 * len(nodes))

    for number, node in enumerate(nodes):
        other = await node.nats()
        await other.jetstream(timeout=TIMEOUT).add_stream(name=f"NEW{number}", num_replicas=3)
        assert (await other.jetstream(timeout=TIMEOUT).publish(f"NEW{number}", b"x")).seq == 1
        await other.close()
    for reader in readers:
        reader.close()
    await client.close()


async def test_a_leader_whose_reads_hang_is_reported_and_replaced(start, volumes):
    nodes = await start(volumes.launcher, levee="cache_size: 16MB")
    client, (stream,) = await create_streams(nodes[0], 1)
    await flood(nodes, [stream], 48)
    request = await create_reader(client, stream, "reader")
    name = (await client.jetstream(timeout=TIMEOUT).stream_info(stream)).cluster.leader
    (leader,) = (node for node in nodes if node.name == name)

    volumes.hung.touch()
    reader = await send_and_stall(nodes[0], request)

    for metrics in await asyncio.gather(*(node.metrics() for node in nodes)):
        assert "\nlevee_stream_leaders " in metrics
    await until(lambda: "the leader reads its disk slowly and steps down" in leader.log.read_text())
    await until(lambda: f"took over from {name}" in leader.log.read_text())
    await until(lambda: any("its disk is slow: a read takes" in node.log.read_text() for node in nodes))
    reader.close()
    await client.close()


@pytest.mark.slow
async def test_servers_stay_within_512_mib_through_a_flood_a_catch_up_and_stalled_readers(start):
    nodes = await start(["env", "GOMEMLIMIT=512MiB"])
    client, streams = await create_streams(nodes[0], 12)
    await flood(nodes, streams, 48)
    peaks = {"flood": [peak_mebibytes(node) for node in nodes]}

    nodes[2].kill()
    requests = [await create_reader(client, streams[number % 12], f"r{number}") for number in range(25)]
    await flood(nodes[:2], streams, 32)
    nodes[2].start()
    readers = [await send_and_stall(nodes[0], request) for request in requests]
    await flood(nodes[:2], streams, 32)
    await nodes[2].ready()
    peaks["all at once"] = [peak_mebibytes(node) for node in nodes]

    print(f"peak resident MiB: {peaks}")
    assert max(map(max, peaks.values())) < 512
    for reader in readers:
        reader.close()
    await client.close()


async def read_a_burst_late(node, subscribers, mebibytes):
    """Checks that subscribers which read only after the last publish get every message."""
    connections = [await asyncio.open_connection("127.0.0.1", node.port) for _ in range(subscribers)]
    for reader, writer in connections:
        writer.write(CONNECT + b"SUB burst 1\r\nPING\r\n")
        await asyncio.wait_for(reader.readuntil(b"PONG"), TIMEOUT)

    client, count = await node.nats(), mebibytes * MIB // len(BODY)
    for _ in range(count):
        await client.publish("burst", BODY)
    await client.flush(TIMEOUT)

    expected = (f"\r\nMSG burst 1 {len(BODY)}\r\n".encode() + BODY) * count
    for reader, writer in connections:
        received = await asyncio.wait_for(reader.readexactly(len(expected)), TIMEOUT)
        assert received.count(b"MSG burst") == count
        writer.close()
    await client.close()


async def test_a_reload_that_raises_max_pending_raises_the_budget_too(start):
    (node,) = await start(["env", "GOMEMLIMIT=16MiB"], count=1, top="max_pending: 2MB")
    await node.reload(top="max_pending: 64MB, write_deadline: '10m'")
    await read_a_burst_late(node, subscribers=1, mebibytes=24)


async def test_slow_clients_may_each_reach_max_pending_while_there_is_memory(start):
    (node,) = await start(["env", "GOMEMLIMIT=512MiB"], count=1, top="write_deadline: '10m'")
    await read_a_burst_late(node, subscribers=6, mebibytes=32)


async def test_keys_that_outgrow_the_memory_are_reported_and_refused_by_choice(start):
    (node,) = await start(["env", "GOMEMLIMIT=16MiB"], count=1)
    client = await node.nats()
    streams = client.jetstream(timeout=TIMEOUT)
    await streams.add_stream(name="KEYS", subjects=["keys.>"], max_msgs_per_subject=1)
    await streams.add_stream(name="SMALL", subjects=["small.>"])
    keys = [f"keys.{number}.{'x' * 3000}" for number in range(4000)]

    async def error_of(subject):
        return json.loads((await client.request(subject, b"", TIMEOUT)).data).get("error", {}).get("err_code")

    async def causes(*kinds):
        async with node.http.get(f"http://127.0.0.1:{node.monitoring}/problemz") as response:
            return [one["cause"] for one in (await response.json())["problems"] if one["kind"] in kinds]

    for key in keys:
        await client.publish(key, b"")
    (cause,) = await until(lambda: causes("memory_low"))
    assert "largest: KEYS" in cause
    assert await error_of("keys.accepted") is None

    await node.reload(levee="low_memory_refuses_subjects: true")
    await until(lambda: causes("subjects_refused"))
    mixed = [keys[0], "keys.new", keys[1], "small.new"]
    assert await asyncio.gather(*map(error_of, mixed)) == [None, 10023, None, None]

    await client.close()
    node.kill()
    node.start()
    await node.ready()
    client = await node.nats()
    await until(lambda: causes("subjects_refused"))

    async def has_room():
        return not await causes("memory_low", "subjects_refused")

    await client.jetstream(timeout=TIMEOUT).purge_stream("KEYS", keep=1500)
    await until(has_room)
    assert await error_of("keys.new") is None
    await client.close()
