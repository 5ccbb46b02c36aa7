"""Which refusals and removals count as problems of a stream's clients, and which do not."""

import asyncio
import re

from confluent_kafka import Consumer, Producer, TopicPartition
from support.harness import TIMEOUT, event, free_port, until

UNREAD = "unread_messages_removed"


async def listed(node, kind):
    """The stream and the cause of each problem."""
    async with node.http.get(f"http://127.0.0.1:{node.monitoring}/problemz") as response:
        problems = (await response.json())["problems"]
    return {(one["stream"], one["cause"]) for one in problems if one["kind"] == kind}


async def causes(node, kind):
    """By stream."""
    return dict(await listed(node, kind))


async def counts(node, family):
    """By the last label."""
    series = re.findall(rf'^levee_{family}_total{{.*"([^"]+)"}} (\d+)$', await node.metrics(), re.MULTILINE)
    return {label: int(count) for label, count in series}


async def expect_counts(node, family, expected):
    async def are_reached():
        found = await counts(node, family)
        return all(found.get(label, 0) >= count for label, count in expected.items())

    await until(are_reached)
    assert await counts(node, family) == expected


async def publish(client, subject, count, headers=None):
    for _ in range(count):
        await client.request(subject, b"x", TIMEOUT, headers=headers)


async def update(node, stream, **changes):
    config = (await node.api.jetstream(f"STREAM.INFO.{stream}"))["config"]
    await node.api.jetstream(f"STREAM.UPDATE.{stream}", config | changes)


async def test_a_consumer_loses_only_its_own_unread_messages_and_only_to_a_limit(node, nats):
    api, client = node.api, await nats(node)
    limits = {
        "overwritten": {"max_msgs_per_subject": 1},
        "purged": {"max_msgs": 100},
        "aged": {"max_age": 100_000_000},
        "lowered": {},
        "capped": {"max_msgs": 2},
    }
    await api.create_stream("read", "read", max_msgs=1)
    reader = await client.jetstream().subscribe("read", durable="reader")
    for _ in range(20):
        await publish(client, "read", 1)
        await (await reader.next_msg(TIMEOUT)).ack()
    for name, limit in limits.items():
        await api.create_stream(name, f"{name}.*", **limit)
        await api.create_consumer(name, name)
        await api.create_consumer(name, f"{name}-a", filter_subject=f"{name}.a")
        await api.create_consumer(name, f"{name}-unmatched", filter_subject=f"{name}.z")
        await api.create_consumer(name, "ephemeral", durable_name="", inactive_threshold=10**12)
        await publish(client, f"{name}.a", 3)
        await publish(client, f"{name}.b", 7)
    await api.jetstream("STREAM.PURGE.purged")
    await update(node, "lowered", max_msgs=1)

    expected = {"aged": 10, "aged-a": 3, "lowered": 9, "lowered-a": 3, "capped": 8, "capped-a": 3}
    await expect_counts(node, "consumer_unread_removed", expected)
    assert set(await causes(node, UNREAD)) == {"aged", "lowered", "capped"}


async def test_a_source_reports_what_it_missed_while_it_was_full(node, nats):
    api, client = node.api, await nats(node)
    await api.create_stream("S", "s.*", max_msgs=5)
    await publish(client, "s.earlier", 10)
    filters = {"ALL": "", "MATCHING": "s.a", "OTHER": "s.b"}
    for name, subject in filters.items():
        await api.create_stream(
            name, sources=[{"name": "S", "filter_subject": subject}], max_msgs=1, discard="new"
        )
    await publish(client, "s.a", 2)
    await publish(client, "s.b", 2)

    async def are_full():
        return set(await causes(node, "mirror_broken")) == set(filters)

    await until(are_full)
    assert await causes(node, UNREAD) == {}
    await publish(client, "s.a", 25)
    for name in filters:
        await update(node, name, max_msgs=-1)
    await publish(client, "s.b", 1)
    await node.messages("OTHER", 3)

    async def have_resumed():
        return {"ALL", "MATCHING"} <= set(await counts(node, "source_unread_removed"))

    await until(have_resumed)
    lost = await counts(node, "source_unread_removed")
    assert "OTHER" not in lost
    await node.messages("MATCHING", 27 - lost["MATCHING"])
    assert f"{lost['MATCHING']} for stream MATCHING" in (await causes(node, UNREAD))["S"]


async def test_kafka_groups_are_named_if_they_are_behind(start, nats):
    address = f"127.0.0.1:{free_port()}"
    node = await start(levee=f"kafka {{ listen: '{address}' }}")
    client = await nats(node)
    for topic in ("purged", "capped"):
        await node.api.create_stream(topic, topic, max_msgs=10)
        await publish(client, topic, 10)
    for group, offset in (("current", 10), ("late", 2)):
        consumer = Consumer({"bootstrap.servers": address, "group.id": group})
        offsets = [TopicPartition(topic, 0, offset) for topic in ("purged", "capped")]
        await asyncio.to_thread(consumer.commit, offsets=offsets, asynchronous=False)
        await asyncio.to_thread(consumer.close)
    await node.api.jetstream("STREAM.PURGE.purged")
    await publish(client, "capped", 6)

    await expect_counts(node, "kafka_group_unread_removed", {"capped": 4})
    expected = {("capped", "its limits have removed unread messages: 4 for Kafka group late")}

    async def are_listed():
        return await listed(node, UNREAD) == expected

    await until(are_listed)


async def test_refusals_count_in_every_protocol_unless_the_publisher_set_the_condition(start, nats):
    kafka, mqtt = f"127.0.0.1:{free_port()}", free_port()
    node = await start(levee=f"kafka {{ listen: '{kafka}' }}", top=f"mqtt {{ listen: '127.0.0.1:{mqtt}' }}")
    client = await nats(node)
    once = {"max_msgs_per_subject": 1, "discard": "new", "discard_new_per_subject": True}
    await node.api.create_stream("locks", "locks", **once)
    await publish(client, "locks", 2)
    await publish(client, "locks", 1, {"Nats-Expected-Last-Sequence": "7"})
    for name in ("nats", "kafka", "mqtt"):
        await node.api.create_stream(name, name, max_msg_size=1)
    await node.create("/v1/buses/orders")
    bus = (await node.send(event(0)))["stream"]
    await update(node, bus, max_msg_size=1)

    await client.publish("nats", b"without a reply subject")
    await node.send(event(1), expect=413)
    producer = Producer({"bootstrap.servers": kafka, "message.max.bytes": 5_000_000})
    # The stream refuses the first, and the Kafka port the second.
    for size in (10, 2_000_000):
        producer.produce("kafka", bytes(size))
        assert await asyncio.to_thread(producer.flush, TIMEOUT) == 0
    reader, writer = await asyncio.open_connection("127.0.0.1", mqtt)
    # CONNECT, CONNACK and PUBLISH.
    writer.write(b"\x10\x0d\0\4MQTT\4\2\0\0\0\1m")
    await reader.readexactly(4)
    writer.write(b"\x30\x08\0\4mqttxx")

    expected = {"nats": 1, bus: 1, "kafka": 2, "mqtt": 1}
    await expect_counts(node, "stream_refused_publishes", expected)
    assert set(await causes(node, "publishes_refused")) == set(expected)
    writer.close()
