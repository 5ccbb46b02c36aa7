"""Connections, consumers and streams come and go for two hours, each under a name of its own."""

import asyncio
import contextlib
import json
import os
import time
from collections import Counter

import nats
import resources
from nats.js.api import ConsumerConfig, StorageType

SECONDS = float(os.environ.get("LEVEE_CHURN_SECONDS", "7200"))
ROUND_SECONDS = float(os.environ.get("LEVEE_CHURN_ROUND_SECONDS", "5"))
SAMPLES = 240
PATIENCE = 20
MESSAGES = 4
# A server keeps this many closed connections for `/connz`.
CLOSED_CONNECTIONS = 10_000
# More than the smallest cache of summaries holds: it has 1.2 MiB, and each takes over 128 bytes.
CACHED_BLOCKS = 10_000
# A busy machine fails some rounds, but a run in which many fail proves nothing.
FAILED_SHARE_MAX = 0.05
FAILURES = (nats.errors.Error, OSError, TimeoutError)


@contextlib.asynccontextmanager
async def jetstream(node):
    client = await node.nats(connect_timeout=PATIENCE)
    try:
        yield client.jetstream(timeout=PATIENCE)
    finally:
        await client.close()


async def vanish(node, number):
    """A client subscribes, and disconnects in the middle of a publish."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    with contextlib.closing(writer):
        hello = json.dumps({"verbose": False, "name": f"client-{number}"})
        subscriptions = f"SUB core.{number}.* 1\r\nSUB core.{number}.> queue-{number} 2\r\n"
        writer.write(f"CONNECT {hello}\r\n{subscriptions}PING\r\n".encode())
        await asyncio.wait_for(reader.readuntil(b"PONG"), PATIENCE)
        writer.write(b"PUB core 100\r\nhalf")


async def fill_closed_connections(node):
    """Otherwise their list would grow throughout the run, and hide a leak of its size."""
    for _ in range(CLOSED_CONNECTIONS // 50):
        await asyncio.gather(*(vanish(node, 0) for _ in range(50)))


async def fill_block_caches(node):
    """The rounds store so few blocks that they would need the whole run for this."""
    await reset(node)
    async with jetstream(node) as js:
        for _ in range(CACHED_BLOCKS):
            await js.publish("LASTING.0", os.urandom(4096))


async def publish_and_consume(js, stream, number):
    """Leaves a durable consumer with an unacknowledged message."""
    subject = f"{stream}.{number}"
    for index in range(MESSAGES):
        await js.publish(subject, os.urandom(4096), headers={"Nats-Msg-Id": f"{number}-{index}"})
    pulls = await js.pull_subscribe(subject, f"durable-{number}", stream)
    for message in (await pulls.fetch(MESSAGES, PATIENCE))[1:]:
        await message.ack()


async def churn(nodes, number):
    for node in nodes:
        await vanish(node, number)
    async with jetstream(nodes[number % len(nodes)]) as js:
        await publish_and_consume(js, "LASTING", number)
        await js.delete_consumer("LASTING", f"durable-{number}")
        # The server has to delete this consumer after its client is gone.
        ephemeral = ConsumerConfig(inactive_threshold=5)
        pushes = await js.subscribe(f"LASTING.{number}", stream="LASTING", config=ephemeral)
        await pushes.next_msg(PATIENCE)

        name = f"BRIEF-{number}"
        storage = StorageType.MEMORY if number % 5 == 0 else StorageType.FILE
        replicas = 1 if number % 4 == 0 else 3
        await js.add_stream(name=name, subjects=[f"{name}.*"], storage=storage, num_replicas=replicas)
        await publish_and_consume(js, name, number)
        await js.delete_stream(name)


async def reset(node):
    """Leaves only the lasting stream, because the remains of a failed round would look like a leak."""
    async with jetstream(node) as js:
        await js.add_stream(name="LASTING", subjects=["LASTING.*"], max_msgs=200, num_replicas=3)
        for stream in await js.streams_info():
            if stream.config.name != "LASTING":
                await js.delete_stream(stream.config.name)
        for consumer in await js.consumers_info("LASTING"):
            await js.delete_consumer("LASTING", consumer.name)


async def test_memory_and_descriptors_level_off(start, tmp_path):
    # So light a load would take the whole run to fill larger caches.
    nodes = await start(levee="cache_size: 16MB")
    samples, failures = {node.name: [] for node in nodes}, Counter()
    print(f"\nthe samples and the logs are in {tmp_path}")
    await asyncio.gather(*map(fill_closed_connections, nodes))
    await fill_block_caches(nodes[0])

    begun, rounds, next_sample, is_clean = time.monotonic(), 0, 0, False
    while (elapsed := time.monotonic() - begun) < SECONDS:
        if elapsed >= next_sample:
            next_sample += SECONDS / SAMPLES
            for node in nodes:
                sample = resources.sample(node.process.pid, await node.metrics())
                samples[node.name].append(sample)
                with (tmp_path / f"{node.name}.jsonl").open("a") as file:
                    print(json.dumps({"seconds": round(elapsed), "rounds": rounds, **sample}), file=file)
        rounds += 1
        try:
            if not is_clean:
                await reset(nodes[0])
            await churn(nodes, rounds)
            is_clean = True
        except FAILURES as error:
            print(f"round {rounds} failed: {error!r}")
            failures[repr(error)] += 1
            is_clean = False
        await asyncio.sleep(begun + elapsed + ROUND_SECONDS - time.monotonic())

    print(f"{rounds} rounds, of which {failures.total()} failed")
    assert [line for name, taken in samples.items() for line in resources.growing(name, taken)] == []
    assert failures.total() <= rounds * FAILED_SHARE_MAX, failures
