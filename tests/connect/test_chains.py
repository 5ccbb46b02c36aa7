"""Chains of publishes beside other publishers, and into partitions."""

import json
from itertools import chain

import nats.js.errors
import pytest
from support.harness import until


async def test_a_chain_continues_after_another_publisher_and_not_after_a_loss(postgres, streams, connect):
    await streams.add()
    table = postgres.outbox()
    postgres.execute(f"INSERT INTO {table} (payload) VALUES ('a'), ('b')")
    connect(postgres_outbox={"url": postgres.url, "table": table}, subject="in.a")
    link = (await streams.read(2))[1].headers | {"Nats-Msg-Id": "next"}
    await streams.js.publish("in.other", b"")

    for refused in (link | {"Nats-Expected-Last-Msg-Id": "lost"}, {"Nats-Expected-Last-Msg-Id": "c:2"}):
        with pytest.raises(nats.js.errors.APIError, match="wrong last msg ID"):
            await streams.js.publish("in.a", b"", headers=refused)
    ack = await streams.js.publish("in.a", b"", headers=link | {"Nats-Expected-Last-Msg-Id": "c:2"})

    assert ack.seq == 4


async def test_each_partition_gets_long_chains_in_order_also_after_growth(postgres, streams, connect):
    await streams.add(metadata={"levee.partitions": "3", "levee.key": "token:2"})
    table = postgres.outbox("key int, payload text")
    connect(postgres_outbox={"url": postgres.url, "table": table}, subject="in.{key}.row")

    for partitions, total in ((3, 600), (5, 1200)):
        await streams.update(metadata={"levee.partitions": str(partitions), "levee.key": "token:2"})
        postgres.execute(
            f"INSERT INTO {table} (key, payload) SELECT n % 50, n FROM generate_series({total - 600}, {total - 1}) n"
        )
        stored = await read_partitions(streams, partitions, total)

        numbers = [[int(message.data) for message in partition] for partition in stored]
        keys = [[n for n in partition if n % 50 == key] for partition in numbers for key in range(50)]
        assert all(of_key == sorted(of_key) for of_key in keys)
        assert sorted(chain(*numbers)) == list(range(total))
    # The head of each chain has cost a round trip. A single chain would break at most rows.
    assert sum("Nats-Expected-Last-Msg-Id" not in message.headers for message in chain(*stored)) < 400


async def test_a_full_partition_holds_the_position_back(postgres, streams, connect):
    await streams.add(metadata={"levee.partitions": "3"}, max_msgs=20, discard="new")
    table = postgres.outbox("key int, payload text")
    postgres.execute(
        f"INSERT INTO {table} (key, payload) SELECT greatest(n, 40), n FROM generate_series(0, 199) n"
    )
    connect(postgres_outbox={"url": postgres.url, "table": table}, subject="in.{key}")

    async def is_saved():
        return (await streams.position())["poll"]["first_id"] == 21

    await read_partitions(streams, 3, 60)
    await until(is_saved)
    await streams.update(max_msgs=-1)

    stored = await read_partitions(streams, 3, 200)
    assert sorted(int(message.data) for message in chain(*stored)) == list(range(200))


@pytest.mark.parametrize("bindings", [True, False])
async def test_events_keep_their_order_wherever_the_bus_finds_their_key(
    postgres, streams, connect, nodes, bindings
):
    await streams.add(metadata={"levee.partitions": "3"})
    await nodes[0].create("/v1/buses/b", {"stream": "IN", "subject": "in.{type}", "bindings": bindings})
    table = postgres.outbox("kind int, payload json")
    # The first row does not show which of the two keys counts.
    event = "json_build_object('specversion', '1.0', 'partitionkey', 'in.' || n % 11, 'data', n)"
    postgres.execute(
        f"INSERT INTO {table} (kind, payload) SELECT n % 7, {event} FROM generate_series(0, 299) n"
    )
    connect(postgres_outbox={"url": postgres.url, "table": table}, subject="in.{kind}")

    stored = await read_partitions(streams, 3, 300)

    numbers = [[json.loads(message.data)["data"] for message in partition] for partition in stored]
    assert numbers == [sorted(partition) for partition in numbers]
    assert sum("Nats-Expected-Last-Msg-Id" not in message.headers for message in chain(*stored)) < 100


async def test_a_bus_masks_and_drops_records_and_holds_one_that_it_cannot_mask(
    postgres, streams, connect, nodes
):
    bus = {"subject": "in.{type}", "transform": "select(.data.n != 1) | del(.data.card)"}
    await nodes[0].create("/v1/buses/b", bus)
    table = postgres.outbox()
    rows = [json.dumps({"n": n, "card": 4111}) for n in range(3)] + ["4111"]
    postgres.execute(f"INSERT INTO {table} (payload) VALUES " + ", ".join(f"('{row}')" for row in rows))

    instance = connect(postgres_outbox={"url": postgres.url, "table": table}, subject="in.a")

    await instance.reaches("failing", "its transform failed")
    assert [json.loads(one.data) for one in await streams.read(2, "BUS_b")] == [{"n": 0}, {"n": 2}]


async def read_partitions(streams, partitions, total):
    async def has_all():
        return await streams.count() >= total

    await until(has_all)
    return [await streams.read(0, f"IN~{index}") for index in range(partitions)]
