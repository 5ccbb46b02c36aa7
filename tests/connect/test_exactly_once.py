"""Every record of a source is in the stream once and in order, whatever fails."""

import asyncio
import itertools
import random
import signal
import threading
import time

import pytest
from support.harness import TIMEOUT, until
from support.services import unique

PARTITIONS = 3


class KafkaSource:
    def __init__(self, kafka):
        self.topic, self.producer = kafka.topic(PARTITIONS), kafka.producer()
        self.config = {"kafka_source": {"brokers": [kafka.plain], "topics": [self.topic]}}

    def append(self, partition, payloads):
        for payload in payloads:
            self.producer.produce(self.topic, payload, partition=partition)
        assert self.producer.flush(TIMEOUT) == 0


class OutboxSource:
    def __init__(self, postgres):
        self.postgres, self.table = postgres, postgres.outbox()
        self.config = {"postgres_outbox": {"url": postgres.url, "table": self.table, "poll_interval": "10ms"}}

    def append(self, _, payloads):
        with self.postgres.connect() as connection:
            connection.execute(f"INSERT INTO {self.table} (payload) SELECT unnest(%s::text[])", [payloads])
            # The writers' transactions commit in another order than that of their ids.
            time.sleep(random.random() * 0.05)


class RedisSource:
    def __init__(self, redis):
        self.client, self.key = redis.client, unique("key")
        self.config = {"redis_stream": {"url": redis.url, "key": self.key, "payload_field": "data"}}

    def append(self, _, payloads):
        with self.client.pipeline() as pipeline:
            for payload in payloads:
                pipeline.xadd(self.key, {"data": payload})
            pipeline.execute()


SOURCES = {"kafka": KafkaSource, "postgres": OutboxSource, "redis": RedisSource}


def mainly(name):
    """Leaves the other sources to `deploy/test --all`."""
    cases = [pytest.param(each, marks=() if each == name else pytest.mark.slow) for each in SOURCES]
    return pytest.mark.parametrize("source", cases, indirect=True)


@pytest.fixture(params=SOURCES)
def source(request):
    return SOURCES[request.param](request.getfixturevalue(request.param))


class Load:
    """One thread for each partition appends numbered records, until the block ends."""

    def __init__(self, source):
        self.source, self.written, self.done = source, [0] * PARTITIONS, threading.Event()

    def write(self, partition):
        while not self.done.wait(0.1):
            numbers = range(self.written[partition], self.written[partition] + 30)
            self.source.append(partition, [f"{partition} {number}" for number in numbers])
            self.written[partition] = numbers.stop

    async def __aenter__(self):
        self.writers = asyncio.gather(*(asyncio.to_thread(self.write, p) for p in range(PARTITIONS)))
        return self

    async def __aexit__(self, *_):
        self.done.set()
        await self.writers

    async def verify(self, streams, others=0):
        found = [[] for _ in range(PARTITIONS)]
        for message in await streams.read(sum(self.written) + others):
            if message.subject == "in.records":
                partition, number = map(int, message.data.split())
                found[partition].append(number)
        assert found == [list(range(count)) for count in self.written]


async def holder_and_standby(instances):
    async def found():
        by_state = {(await instance.state())["state"]: instance for instance in instances}
        return {"running", "standby"} <= by_state.keys() and (by_state["running"], by_state["standby"])

    return await until(found)


async def signal_within_a_batch(streams, instance, number):
    """Sends the signal when the instance's next publish arrives, so before it has saved its position."""
    arrived = asyncio.Event()

    async def on_publish(_):
        if not arrived.is_set():
            instance.process.send_signal(number)
            arrived.set()

    subscription = await streams.client.subscribe("in.records", cb=on_publish)
    await asyncio.wait_for(arrived.wait(), TIMEOUT)
    await subscription.unsubscribe()


@pytest.mark.parametrize("cluster_size", [3])
async def test_through_kills_a_suspended_holder_and_a_lost_stream_leader(source, nodes, streams, connect):
    await streams.add(num_replicas=3, duplicate_window=600)
    instances = [connect(**source.config, subject="in.records", lease="3s") for _ in range(2)]

    async with Load(source) as load:
        for _ in range(3):
            holder, _ = await holder_and_standby(instances)
            await signal_within_a_batch(streams, holder, signal.SIGKILL)
            holder.process.wait()
            holder.start()

        holder, standby = await holder_and_standby(instances)
        await signal_within_a_batch(streams, holder, signal.SIGSTOP)
        await standby.reaches("running")
        holder.process.send_signal(signal.SIGCONT)
        await holder_and_standby(instances)

        leader = (await streams.js.stream_info("IN")).cluster.leader
        node = next(node for node in nodes if node.name == leader)
        node.kill()
        node.start()
        await node.ready()

    await load.verify(streams)


async def test_a_backlog_of_mixed_sizes_that_fills_several_batches(source, streams, connect):
    await streams.add()
    payloads = [f"{n:04}".ljust(900_000 if n % 1000 == 500 else n * 37 % 1000, ".") for n in range(5000)]
    source.append(0, payloads)

    connect(**source.config, subject="in.records")

    assert [payload.decode() for payload in await streams.payloads(len(payloads))] == payloads


@mainly("redis")
async def test_beside_another_publisher(source, streams, connect):
    await streams.add()
    others = 0

    async with Load(source) as load:
        await until(lambda: min(load.written) >= 150)
        instance = connect(**source.config, subject="in.records")
        while (await instance.metric("records_total") or 0) < 1500:
            for _ in range(20):
                await streams.js.publish("in.other", b"")
                others += 1

    await load.verify(streams, others)


@pytest.mark.slow
async def test_a_full_stream_neither_reorders_nor_repeats_records(source, streams, connect):
    await streams.add(max_bytes=20_000, discard="new", duplicate_window=0.1)
    payloads = ["first", "x" * 30_000, *map(str, range(20))]
    source.append(0, payloads)

    instance = connect(**source.config, subject="in.records", lease="1s")

    async def has_retried():
        return (await instance.metric("errors_total") or 0) >= 2

    await instance.reaches("failing", "maximum bytes exceeded")
    await until(has_retried)
    assert await streams.payloads(1) == [b"first"]
    instance.kill()
    await streams.update(max_bytes=-1)
    instance.start()

    assert await streams.payloads(22) == [payload.encode() for payload in payloads]
    await instance.reaches("running")


@mainly("postgres")
async def test_a_clean_stop_hands_over_at_once_and_needs_no_duplicate_window(source, streams, connect):
    await streams.add(duplicate_window=0.1)
    instances = [connect(**source.config, subject="in.records", lease="1h") for _ in range(2)]

    async with Load(source) as load:
        holder, standby = await holder_and_standby(instances)
        assert [await instance.metric("active") for instance in (holder, standby)] == [1, 0]
        await signal_within_a_batch(streams, holder, signal.SIGTERM)
        await standby.reaches("running")
        holder.stop()

    await load.verify(streams)
    assert await standby.metric("duplicates_total") == 0


@pytest.mark.slow
async def test_a_connector_outlasts_a_missing_stream_and_a_restart_of_nats(redis, nodes, streams, connect):
    source, numbers = RedisSource(redis), map(str, itertools.count())
    source.append(0, [next(numbers)])
    instance = connect(**source.config, subject="in.records")
    await instance.reaches("failing", "no stream captures the subject")
    await streams.add()
    await instance.reaches("running")

    nodes[0].kill()
    source.append(0, [next(numbers)])
    await instance.reaches("failing", "NATS")
    assert await instance.metric("healthy") == 0
    nodes[0].start()

    await instance.reaches("running")
    assert await streams.payloads(2) == [b"0", b"1"]
