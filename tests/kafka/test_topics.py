"""Offsets, removals and the administration of topics."""

import time

import pytest
from confluent_kafka import TIMESTAMP_CREATE_TIME, KafkaError, TopicPartition
from confluent_kafka.admin import ConfigResource, NewPartitions, NewTopic, OffsetSpec
from kafka import KafkaConsumer
from kafka import TopicPartition as Partition
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import Kafka, pairs, refused, result, rows, values
from wire import Wire, leader


def bounds(kafka, topic):
    return kafka.offset(topic, OffsetSpec.earliest()), kafka.offset(topic, OffsetSpec.latest())


def offsets(records):
    return [record.offset() for record in records]


def test_every_server_knows_a_new_topic_whose_leaders_are_spread(cluster, kafka, name):
    kafka.create(name, 3)

    for node in cluster:
        assert [len(p.replica_nodes) for p in Wire(node).topic(name).partitions] == [3] * 3
    assert {leader(cluster, name, partition) for partition in range(3)} == set(cluster)
    with refused("TOPIC_ALREADY_EXISTS"):
        kafka.create(name, 3)


def test_a_producer_creates_a_topic_and_a_consumer_does_not(kafka, node, name):
    with refused("UNKNOWN_TOPIC_OR_PART"):
        kafka.read(name)

    kafka.produce(name, [("k", "v")])

    assert (node.count(name), node.info(name)["config"]["num_replicas"]) == (1, 3)


def test_a_producer_creates_no_topic_if_the_server_forbids_it(servers):
    (node,) = servers.start(kafka="auto_create_topics: false")
    kafka = Kafka([node])

    found = kafka.producer().list_topics("orders", TIMEOUT).topics["orders"]

    assert (found.error.code(), node.names()) == (KafkaError.UNKNOWN_TOPIC_OR_PART, [])
    kafka.create("orders")
    assert offsets(kafka.produce("orders", pairs(1))) == [0]


def test_a_refused_or_validated_topic_is_not_created(kafka, node, name):
    for error, topic in [
        ("TOPIC_EXCEPTION", NewTopic(f"{name}~0", 1)),
        ("INVALID_PARTITIONS", NewTopic(name, 1025)),
        ("INVALID_REPLICATION_FACTOR", NewTopic(name, 2, 4)),
        ("INVALID_REPLICA_ASSIGNMENT", NewTopic(name, 1, replica_assignment=[[1]])),
        ("INVALID_CONFIG", NewTopic(name, 1, config={"no.such": "1"})),
        ("INVALID_CONFIG", NewTopic(name, 1, config={"retention.ms": "soon"})),
        ("INVALID_CONFIG", NewTopic(name, 1, config={"cleanup.policy": "never"})),
    ]:
        with refused(error):
            result(kafka.admin.create_topics([topic]))
    result(kafka.admin.create_topics([NewTopic(name, 2)], validate_only=True))

    assert node.names(name) == []


def test_clients_reach_the_end_across_gaps(kafka, java, node, name):
    kafka.create(name)
    kafka.produce(name, pairs(6))

    for seq in (1, 3, 5, 6):
        node.api(f"STREAM.MSG.DELETE.{name}", seq=seq, no_erase=True)

    assert bounds(kafka, name) == (0, 6)
    assert offsets(kafka.read(name)) == [offset for _, offset, *_ in java.read(kafka, name)] == [1, 3]
    assert kafka.read(name, 4) == []
    assert kafka.kcat("-C", "-t", name, "-e", "-f", "%o ") == "1 3 "
    consumer = KafkaConsumer(bootstrap_servers=kafka.bootstrap, auto_offset_reset="earliest")
    consumer.assign([Partition(name, 0)])
    until(lambda: not consumer.poll(50) and consumer.position(Partition(name, 0)) == 6)
    consumer.close()


def test_a_lookup_by_time_finds_the_first_record_that_is_not_earlier(kafka, name):
    kafka.create(name)
    times = [10_000 + 10 * index - index * 7919 % 5000 for index in range(3000)]
    kafka.produce(name, [{"value": "v", "timestamp": at} for at in times], batch_num_messages=200)

    for wanted in (1, 10_000, 10_001, times[1500], 33_333, max(times), max(times) + 1):
        expected = next((offset for offset, at in enumerate(times) if at >= wanted), -1)
        assert kafka.offset(name, OffsetSpec.for_timestamp(wanted)) == expected
    assert kafka.offset(name, OffsetSpec.max_timestamp()) == times.index(max(times))


def test_deleting_records_moves_the_start(cluster, kafka, node, name):
    def delete_before(offset):
        return result(kafka.admin.delete_records([TopicPartition(name, 0, offset)])).low_watermark

    kafka.create(name)
    kafka.produce(name, pairs(10))
    wire = Wire(leader(cluster, name))

    assert [delete_before(offset) for offset in (0, 4, 2)] == [0, 4, 4]

    assert (bounds(kafka, name), node.count(name)) == ((4, 10), 6)
    assert offsets(kafka.read(name)) == list(range(4, 10))
    assert {wire.fetch(name, offset).error_code for offset in (3, 11)} == {KafkaError.OFFSET_OUT_OF_RANGE}
    with refused("OFFSET_OUT_OF_RANGE"):
        delete_before(11)
    assert delete_before(-1) == 10
    assert offsets(kafka.produce(name, pairs(1))) == [10]


@pytest.mark.slow
def test_retention_by_size_and_then_by_age(cluster, kafka, name):
    kafka.create(name, retention_bytes=2 << 20)
    kafka.produce(name, [{"value": bytes(500_000), "timestamp": 1}] * 6, compression_type="lz4")
    wire = Wire(leader(cluster, name))
    assert (bounds(kafka, name), offsets(kafka.read(name, 0))) == ((0, 6), [2, 3, 4, 5])

    kafka.alter(name, segment_ms="100")

    until(lambda: wire.fetch(name, 1).error_code == KafkaError.OFFSET_OUT_OF_RANGE)
    assert bounds(kafka, name) == (2, 6)

    kafka.alter(name, retention_ms="100")

    until(lambda: bounds(kafka, name) == (6, 6))
    assert kafka.read(name) == []


def test_compaction_keeps_the_last_value_of_each_key_after_the_lag(kafka, node, name):
    patient, tombstones, long = f"{name}-patient", f"{name}-tombstones", b"x" * 100
    kafka.create(patient, cleanup_policy="compact", retention_ms=100)
    kafka.create(tombstones, cleanup_policy="compact", min_compaction_lag_ms=0)
    kafka.create(name, cleanup_policy="compact", min_compaction_lag_ms=0, delete_retention_ms=100)
    keys = [b"a.b", b"", long, long + b"y", b"gone"]
    for topic in (patient, tombstones, name):
        kafka.produce(topic, [(key, value) for value in ("old", "new") for key in keys] + [(b"gone", None)])

    until(lambda: (node.count(name), node.count(tombstones)) == (5, 5))
    assert kafka.read(name)[-1].offset() == 10, "a tombstone stays while it is the last record"
    kafka.produce(name, [(b"last", b"new")])
    until(lambda: values(kafka.read(name)) == [b"new"] * 5)

    assert [record.key() for record in kafka.read(name, 0)] == [*keys[:4], b"last"]
    assert bounds(kafka, name) == (0, 12)
    assert node.message(name, 6)[0] == f"kafka.{name}.a%2Eb"
    assert values(kafka.read(tombstones)) == [b"new"] * 4 + [None]
    assert node.count(patient) == 11
    with refused("INVALID_RECORD"):
        kafka.produce(name, [(None, "no key")])


def test_compaction_includes_the_records_from_before_it_was_turned_on(kafka, node, name):
    kafka.create(name)
    kafka.produce(
        name, [("gone", "old"), (b"\xff", "old"), ("kept", "old"), ("kept", "new"), (None, "no key")]
    )

    kafka.alter(name, cleanup_policy="compact", min_compaction_lag_ms="0", delete_retention_ms="100")
    kafka.produce(name, [("gone", None), (b"\xff", "new")])

    until(lambda: node.count(name) == 3)
    assert offsets(kafka.read(name)) == [3, 4, 6]


def test_configs_are_described_changed_and_reset(kafka, node, name):
    kafka.create(name, 2, segment_ms=1234)
    defaults = {"retention.ms": "604800000", "cleanup.policy": "delete", "max.message.bytes": "1048588"}
    assert kafka.config(name).items() >= (defaults | {"segment.ms": "1234"}).items()

    kafka.alter(
        name, retention_ms="3600000", max_message_bytes="1000", message_timestamp_type="LogAppendTime"
    )

    config = node.info(f"{name}~1")["config"]
    assert (config["max_age"], config["metadata"]["levee.kafka.segment.ms"]) == (3600 * 10**9, "1234")
    with refused("MSG_SIZE_TOO_LARGE"):
        kafka.produce(name, [("k", bytes(2000))])
    before = int(1000 * time.time())
    kafka.produce(name, [{"value": bytes(2000), "timestamp": 1}], compression_type="gzip")
    ((kind, at),) = [record.timestamp() for record in kafka.read(name)]
    assert kind == TIMESTAMP_CREATE_TIME and at >= before
    with refused("INVALID_CONFIG"):
        kafka.alter(name, no_such="1")

    kafka.alter(name, retention_ms=None, max_message_bytes=None)
    until(lambda: kafka.config(name).items() >= defaults.items())
    node.update(name, max_age=7200 * 10**9)
    until(lambda: kafka.config(name)["retention.ms"] == "7200000")


@pytest.mark.filterwarnings("ignore:alter_configs")
def test_a_nats_stream_keeps_its_limits_unless_a_request_sets_them(kafka, node, name):
    def limits():
        config = node.info(name)["config"]
        return config["max_age"], config["max_bytes"]

    node.create(name, max_bytes=4 << 20)
    until(lambda: name in kafka.topics())

    result(kafka.admin.alter_configs([ConfigResource("topic", name, {"segment.ms": "5"})]))
    assert limits() == (0, 4 << 20)
    kafka.alter(name, retention_ms=None)
    assert limits() == (0, 4 << 20)
    kafka.alter(name, retention_ms="3600000")
    assert limits() == (3600 * 10**9, 4 << 20)


@pytest.mark.parametrize("before", [1, 2])
def test_partitions_grow_and_keep_their_records_and_offsets(cluster, kafka, node, name, before):
    kafka.create(name, before)
    old = kafka.produce(name, pairs(20))
    kafka.consume(name, name, 20, group_protocol="consumer")
    id = Wire(node).topic(name).topic_id

    result(kafka.admin.create_partitions([NewPartitions(name, 3)]))

    until(lambda: all(len(Wire(node).topic(name).partitions) == 3 for node in cluster))
    assert node.names(name) == [f"{name}~{partition}" for partition in range(3)]
    assert Wire(node).topic(name).topic_id == id
    new = kafka.produce(name, pairs(30, 20))
    assert {record.partition() for record in new} == {0, 1, 2}
    assert rows(kafka.consume(name, name, 30, group_protocol="consumer")) == rows(new)
    assert rows(kafka.read(name)) == rows(old + new)
    with refused("INVALID_PARTITIONS"):
        result(kafka.admin.create_partitions([NewPartitions(name, 2)]))


def test_a_recreated_topic_has_a_new_id_and_no_records_or_commits(kafka, node, name):
    kafka.create(name, 2)
    kafka.produce(name, pairs(10))
    kafka.commit(name, name, {0: 2, 1: 2})
    id = Wire(node).topic(name).topic_id

    result(kafka.admin.delete_topics([name]))

    until(lambda: node.names(name) == [] and name not in kafka.topics())
    with refused("UNKNOWN_TOPIC_OR_PART"):
        result(kafka.admin.delete_topics([name]))
    kafka.create(name, 2)
    assert Wire(node).topic(name).topic_id != id
    assert bounds(kafka, name) == (0, 0)
    assert kafka.committed(name) == {}
    sent = kafka.produce(name, pairs(20, 10))
    assert rows(kafka.consume(name, name, 20)) == rows(sent)
