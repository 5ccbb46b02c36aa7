"""When the history of a position changes, a connector continues without loss, or stops until the gap is accepted."""

import asyncio
import json

import pytest
from support.harness import levee_backup, nats_cli, until
from support.services import unique

GROUP = "levee-connect-c"


def encoded(*payloads):
    return [payload.encode() for payload in payloads]


class Outbox:
    def __init__(self, postgres):
        self.postgres, self.table = postgres, postgres.outbox()
        self.config = {"postgres_outbox": {"url": postgres.url, "table": self.table}, "subject": "in.a"}

    def insert(self, *payloads):
        """Each row has a transaction of its own."""
        for payload in payloads:
            self.postgres.execute(f"INSERT INTO {self.table} (payload) VALUES (%s)", [payload])


async def settled(streams, instance, count):
    """Stops the instance once it has stored that many records, so that its position is saved."""
    await streams.read(count)
    instance.stop()


@pytest.mark.parametrize("promote", [True, False], ids=["failover", "restored disk"])
async def test_a_postgres_that_reused_transaction_ids_is_a_gap_until_accepted(
    postgres, streams, connect, promote
):
    await streams.add()
    outbox = Outbox(postgres)
    outbox.insert("kept")
    first = connect(**outbox.config)
    await settled(streams, first, 1)
    postgres.snapshot()
    outbox.insert("lost 1", "lost 2")
    first.start()
    await settled(streams, first, 3)
    postgres.go_back(promote)
    outbox.insert("new 1", "new 2", "new 3")

    first.start()
    await first.stops_at_gap("2 rows of the table may or may not have been stored")
    second = connect(**outbox.config)
    first.stop()
    await second.stops_at_gap("as after a failover or a restore")
    assert (await second.metric("gap"), await streams.count()) == (1, 3)
    assert "accepted" in await second.accept_gap()

    assert (await streams.payloads(6))[3:] == encoded("new 1", "new 2", "new 3")
    await second.reaches("running")
    assert await second.metric("gap") == 0
    assert "has not stopped at a gap" in await second.accept_gap(expect=1)
    assert "has no connector" in await second.accept_gap("other", expect=1)


@pytest.mark.slow
async def test_a_postgres_that_went_back_is_followed_if_no_row_is_in_doubt(postgres, streams, connect):
    await streams.add()
    outbox = Outbox(postgres)
    postgres.snapshot()
    outbox.insert("lost 1", "lost 2")
    instance = connect(**outbox.config)
    await settled(streams, instance, 2)
    postgres.go_back(promote=True)

    instance.start()
    await instance.reaches("running")
    outbox.insert("new 1", "new 2")

    assert (await streams.payloads(4))[2:] == encoded("new 1", "new 2")


@pytest.mark.slow
async def test_rows_whose_ids_were_used_before_are_no_duplicates(postgres, streams, connect):
    await streams.add()
    outbox = Outbox(postgres)
    table = outbox.table
    outbox.insert("0")
    connect(**outbox.config)
    await streams.read(1)

    for number, statement in enumerate(
        [
            f"TRUNCATE {table} RESTART IDENTITY",
            f"DELETE FROM {table}; SELECT setval('{table}_id_seq', 1, false)",
            f"CREATE TABLE other (LIKE {table} INCLUDING ALL); DROP TABLE {table}; ALTER TABLE other RENAME TO {table}",
        ],
        start=1,
    ):
        postgres.execute(statement)
        outbox.insert(str(number))
        messages = await streams.read(number + 1)

    assert [message.data for message in messages] == encoded("0", "1", "2", "3")
    assert [message.headers["Nats-Msg-Id"].split("@")[0] for message in messages] == ["c:1"] * 4


async def test_an_outbox_position_of_the_last_release_is_valid(postgres, streams, connect):
    await streams.add()
    outbox = Outbox(postgres)
    outbox.insert("old")
    instance = connect(**outbox.config)
    await settled(streams, instance, 1)
    position = await streams.position()
    await streams.put_position({name: position[name] for name in ("table", "stored", "poll")})
    outbox.insert("new")

    instance.start()
    assert [m.headers["Nats-Msg-Id"] for m in await streams.read(2)] == ["c:1", "c:2"]
    postgres.execute(f"TRUNCATE {outbox.table} RESTART IDENTITY")
    outbox.insert("restarted")

    assert await streams.payloads(3) == encoded("old", "new", "restarted")
    assert await instance.metric("duplicates_total") == 0


def kafka_source(kafka, topic):
    return {"kafka_source": {"brokers": [kafka.plain], "topics": [topic], "group": topic}, "subject": "in.a"}


async def test_a_topic_that_is_created_again_under_a_running_source_is_a_gap(kafka, streams, connect):
    await streams.add()
    topic = kafka.topic()
    kafka.produce(topic, "old")
    instance = connect(**kafka_source(kafka, topic))
    await streams.read(1)

    kafka.recreate(topic)
    kafka.produce(topic, "new 1", "new 2")
    await instance.stops_at_gap("was created again")
    instance.stop()
    instance.start()
    await instance.stops_at_gap("was created again")
    await instance.accept_gap()

    assert await streams.payloads(3) == encoded("old", "new 1", "new 2")


async def test_a_partition_with_other_records_at_the_same_offsets_is_a_gap(kafka, streams, connect):
    await streams.add()
    topic = kafka.topic()
    kafka.produce(topic, "old")
    instance = connect(**kafka_source(kafka, topic))
    await settled(streams, instance, 1)
    # One broker can not truncate a partition. Without the topic's id, a new topic looks the same.
    position = await streams.position()
    [name] = position.keys() - {topic}
    evidence = {**json.loads(name.removeprefix("evidence:")), "topic_ids": {}}
    await streams.put_position({topic: position[topic], f"evidence:{json.dumps(evidence)}": {}})
    kafka.recreate(topic)
    kafka.produce(topic, "new 1", "new 2")

    instance.start()
    await instance.stops_at_gap(f"lost records of {topic}:0")
    await instance.accept_gap()

    assert await streams.payloads(3) == encoded("old", "new 1", "new 2")


async def test_a_kafka_position_of_the_last_release_is_valid_unless_it_is_ahead(kafka, streams, connect):
    await streams.add()
    await streams.js.create_key_value(bucket="levee-connect")
    topic = kafka.topic()
    kafka.produce(topic, "0", "1")
    await streams.put_position({topic: {"0": 1}})
    instance = connect(**kafka_source(kafka, topic))
    await settled(streams, instance, 1)
    assert [m.headers["Nats-Msg-Id"] for m in await streams.read(1)] == [f"c:{topic}:0:1"]

    await streams.put_position({topic: {"0": 3}})
    instance.start()
    await instance.stops_at_gap("lost records")
    instance.stop()
    kafka.produce(topic, "2", "3")
    instance.start()

    await instance.stops_at_gap("lost records")


class Entries:
    """A Redis stream whose producer chooses the ids, so that another history has the same."""

    def __init__(self, redis, **settings):
        self.client, self.key = redis.client, unique("key")
        spec = {"url": redis.url, "key": self.key, "payload_field": "data", **settings}
        self.config = {"redis_stream": spec, "subject": "in.a"}

    def add(self, first, *payloads):
        for number, payload in enumerate(payloads, start=first):
            self.client.xadd(self.key, {"data": payload}, id=f"{number}-0")


async def test_a_lost_redis_key_is_a_gap_and_the_new_one_is_read_from_its_beginning(redis, streams, connect):
    await streams.add()
    entries = Entries(redis, start="latest")
    instance = connect(**entries.config)
    await instance.reaches("running")
    entries.add(1, "old")
    await streams.read(1)

    redis.client.delete(entries.key)
    entries.add(1, "new 1", "new 2")
    await instance.stops_at_gap("Redis has lost key")
    await instance.accept_gap()

    assert await streams.payloads(3) == encoded("old", "new 1", "new 2")


async def test_a_redis_group_that_is_deleted_or_moved_forward_is_a_gap(redis, streams, connect):
    await streams.add()
    entries = Entries(redis)
    entries.add(1, "1")
    instance = connect(**entries.config)
    await settled(streams, instance, 1)
    redis.client.xgroup_destroy(entries.key, GROUP)
    entries.add(2, "2")
    instance.start()
    await instance.stops_at_gap("was deleted")
    await instance.accept_gap()
    await settled(streams, instance, 2)

    entries.add(3, "3")
    redis.client.xgroup_setid(entries.key, GROUP, "$")
    instance.start()
    await instance.stops_at_gap("would skip the entries after 2-0")
    redis.client.xgroup_setid(entries.key, GROUP, "2-0")
    await instance.accept_gap()

    assert await streams.payloads(3) == encoded("1", "2", "3")


async def test_a_redis_that_went_back_with_its_group_is_followed(redis, streams, connect):
    await streams.add()
    entries = Entries(redis)
    entries.add(1, "kept")
    instance = connect(**entries.config)
    await settled(streams, instance, 1)
    snapshot = redis.client.dump(entries.key)
    entries.add(2, "lost")
    instance.start()
    await settled(streams, instance, 2)

    redis.client.restore(entries.key, 0, snapshot, replace=True)
    entries.add(2, "new")
    instance.start()

    assert await streams.payloads(3) == encoded("kept", "lost", "new")


async def test_only_unread_entries_that_are_trimmed_are_a_gap(redis, streams, connect):
    await streams.add()
    entries = Entries(redis)
    entries.add(1, "1")
    instance = connect(**entries.config)
    await settled(streams, instance, 1)
    entries.add(2, "2")
    redis.client.xtrim(entries.key, maxlen=1, approximate=False)
    instance.start()
    await settled(streams, instance, 2)

    entries.add(3, "trimmed", "trimmed", "5")
    redis.client.xtrim(entries.key, maxlen=1, approximate=False)
    instance.start()
    await instance.stops_at_gap("trimmed 2 entries")
    instance.stop()
    entries.config["redis_stream"]["skip_trimmed"] = True
    connect(**entries.config)

    assert await streams.payloads(3) == encoded("1", "2", "5")


@pytest.mark.parametrize("change", ["created again", "restored"])
async def test_a_sinks_stream_that_uses_its_sequences_again_is_a_gap(
    kafka, nodes, streams, connect, tmp_path, change
):
    async def publish(*payloads):
        for payload in payloads:
            await streams.js.publish("in.a", payload)

    async def is_drained():
        info = await streams.js.consumer_info("IN", "c")
        return info.num_pending + info.num_ack_pending == 0

    await streams.add()
    topic, too_large = kafka.topic(max_message_bytes=10_000), b"x" * 20_000
    instance = connect(kafka_sink={"brokers": [kafka.plain], "topic": topic, "stream": "IN"})
    await instance.reaches("running")
    nats_cli(nodes[0], "backup", "stream", "IN", tmp_path / "backup")
    await publish(b"old", too_large)
    await until(is_drained)

    await streams.js.delete_stream("IN")
    if change == "restored":
        nats_cli(nodes[0], "backup", "restore", "stream", tmp_path / "backup")
    else:
        await streams.add()
    await publish(b"new", too_large)
    await instance.stops_at_gap("again")
    await instance.accept_gap()

    old, new = await asyncio.to_thread(kafka.consume, topic, lambda records: len(records) >= 2)
    assert (old.value(), new.value()) == (b"old", b"new")
    assert dict(old.headers())["Nats-Time-Stamp"] != dict(new.headers())["Nats-Time-Stamp"]
    assert await streams.payloads(2, "CONNECT_DEAD") == [too_large] * 2


async def test_a_sink_stops_only_if_a_restored_stream_lacks_what_kafka_has(
    kafka, nodes, streams, connect, tmp_path
):
    async def send(payload):
        async def is_acknowledged():
            return (await streams.js.consumer_info("IN", "c")).ack_floor.stream_seq == seq

        seq = (await streams.js.publish("in.a", payload)).seq
        await until(is_acknowledged)

    def restore():
        instance.stop()
        levee_backup(nodes[0], tmp_path, "restore", "--stream", "IN", "--overwrite", "--yes")
        instance.start()

    await streams.add()
    topic = kafka.topic()
    instance = connect(kafka_sink={"brokers": [kafka.plain], "topic": topic, "stream": "IN"})
    await instance.reaches("running")
    await send(b"kept")
    levee_backup(nodes[0], tmp_path, "create")
    restore()
    await send(b"lost")

    restore()

    await instance.stops_at_gap("uses the sequences after 1 again")
    await instance.accept_gap()
    await send(b"new")
    records = await asyncio.to_thread(kafka.consume, topic, lambda records: len(records) >= 3)
    assert [record.value() for record in records] == encoded("kept", "lost", "new")


async def test_a_sink_that_has_a_history_does_not_run_without_the_lineage(kafka, nodes, streams, connect):
    def users(permissions):
        return f"authorization {{ users: [{{ user: c, password: p, {permissions} }}] }}, no_auth_user: c"

    async def is_acknowledged():
        return (await streams.js.consumer_info("IN", "c")).ack_floor.stream_seq == 1

    await streams.add()
    await streams.js.publish("in.a", b"sent")
    instance = connect(kafka_sink={"brokers": [kafka.plain], "topic": kafka.topic(), "stream": "IN"})
    await instance.reaches("running")
    await until(is_acknowledged)
    instance.stop()

    await nodes[0].reload(top=users("permissions: { publish: { deny: '$JS.API.LEVEE.>' } }"))
    instance.start()

    await instance.reaches("failing", "read the lineage of stream IN")
    await nodes[0].reload(top=users(""))
    await instance.reaches("running")


async def test_a_sink_whose_consumer_is_deleted_sends_the_stream_again(kafka, streams, connect):
    await streams.add()
    topic = kafka.topic()
    await streams.js.publish("in.a", b"twice")
    instance = connect(kafka_sink={"brokers": [kafka.plain], "topic": topic, "stream": "IN"})
    await instance.reaches("running")

    await streams.js.delete_consumer("IN", "c")

    records = await asyncio.to_thread(kafka.consume, topic, lambda records: len(records) >= 2)
    assert [record.value() for record in records] == [b"twice"] * 2
