"""Each client produces with its codecs to three partitions on three servers, and consumes in a group."""

import contextlib
import json
from collections import Counter
from itertools import islice
from pathlib import Path

import pytest
from confluent_kafka.admin import OffsetSpec
from followers import Followers
from kafka import KafkaConsumer, KafkaProducer
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import GO_CLIENTS, JavaGroups, pairs, row, rows, take, values
from support.kafka_nodes import run

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
BATCHES = {codec: pairs(100, 100 * index) for index, codec in enumerate(CODECS)}
RECORDS = pairs(100 * len(CODECS))


@pytest.fixture
def check(java, kafka):
    """Checks that a group has read each record where Java would put it, and has committed all."""
    expected, ends = [], Counter()
    for partition, record in zip(java.partitions([key for key, _ in RECORDS], 3), RECORDS, strict=True):
        expected.append((partition, ends[partition], *record))
        ends[partition] += 1

    def check(group, received):
        assert sorted(received) == sorted(expected)
        assert kafka.committed(group) == ends

    return check


def test_java(kafka, java, name, check):
    kafka.create(name, 3)
    for codec, records in BATCHES.items():
        java("producer", **kafka.settings, compression_type=codec)
        java.send(name, records)
        java.acks()

    groups = JavaGroups(java, kafka, name)
    groups.join("a")

    until(lambda: groups.have_committed(len(RECORDS)))
    for group in groups.names:
        check(group, groups.records[group])
    assert java.read(kafka, name, isolation_level="read_committed") == rows(kafka.read(name))


def test_confluent_kafka(kafka, name, check):
    kafka.create(name, 3)
    for codec, records in BATCHES.items():
        kafka.produce(name, records, compression_type=codec, enable_idempotence=codec == "zstd")

    first = kafka.consume(name, name, 200, group_protocol="classic")
    rest = kafka.consume(name, name, len(RECORDS) - 200, group_protocol="consumer")

    check(name, rows(first + rest))


def test_a_regex_subscription_picks_up_a_new_topic(kafka, name):
    kafka.produce(f"{name}.eu", [("k", "first")])
    kafka.produce(f"{name}.eu2", [("k", "unmatched")])
    with kafka.consumer(name, group_protocol="consumer") as consumer:
        consumer.subscribe([rf"^{name}\.[a-z]+"])
        assert values(take(consumer, 1)) == [b"first"]

        kafka.produce(f"{name}.us", [("k", "second")])

        assert values(take(consumer, 1)) == [b"second"]
        assert {entry.topic for entry in consumer.assignment()} == {f"{name}.eu", f"{name}.us"}


def test_kafka_python(kafka, name, check):
    kafka.create(name, 3)
    for codec, records in BATCHES.items():
        compression = None if codec == "none" else codec
        producer = KafkaProducer(
            bootstrap_servers=kafka.bootstrap, compression_type=compression, linger_ms=20
        )
        for ack in [producer.send(name, value.encode(), key.encode()) for key, value in records]:
            ack.get(TIMEOUT)
        producer.close()

    settings = {"auto_offset_reset": "earliest", "consumer_timeout_ms": 1000 * TIMEOUT}
    consumer = KafkaConsumer(name, bootstrap_servers=kafka.bootstrap, group_id=name, **settings)
    received = [next(consumer) for _ in RECORDS]
    consumer.commit(timeout_ms=1000 * TIMEOUT)
    consumer.close()

    check(name, [(r.partition, r.offset, r.key.decode(), r.value.decode()) for r in received])


def test_kafkajs(kafka, name, check):
    program = Path(__file__).parent / "javascript/round-trip.js"

    received = json.loads(run("node", program, kafka.bootstrap, name, stdin=json.dumps(RECORDS)))

    check(name, map(tuple, received))


def test_kcat(kafka, name, check):
    kafka.create(name, 3)
    for codec, records in BATCHES.items():
        lines = "".join(f"{key}:{value}\n" for key, value in records)
        kafka.kcat(
            "-P",
            "-t",
            name,
            "-K:",
            f"-Xcompression.codec={codec}",
            "-Xpartitioner=murmur2_random",
            stdin=lines,
        )

    printed = kafka.kcat("-G", name, "-Xauto.offset.reset=earliest", "-e", "-f", "%p %o %k %s\n", name)

    check(name, [row(line.split()) for line in printed.splitlines()])
    assert len(json.loads(kafka.kcat("-L", "-J"))["brokers"]) == 3


@pytest.mark.parametrize("client", ["sarama", "kafka-go"])
def test_go(kafka, name, check, client):
    kafka.create(name, 3)
    command = [GO_CLIENTS, client, kafka.bootstrap, name]
    for codec, records in BATCHES.items():
        run(*command, "produce", codec, stdin="".join(f"{key} {value}\n" for key, value in records))

    printed = run(*command, "consume", str(len(RECORDS)))

    check(name, [row(line.split()) for line in printed.splitlines()])


@pytest.mark.slow
def test_every_client_reads_past_retention_compaction_and_a_final_gap(kafka, java, node, name):
    """Each gets the records that are left once, and then a new one. The topics also cover the codecs of fetches."""
    sent = [(key, value * 200) for key, value in pairs(40)]
    compact = {"cleanup_policy": "compact", "min_compaction_lag_ms": 0, "delete_retention_ms": 0}
    # The config, the keys that are deleted, and the offsets that are left.
    cases = {
        "limit": ({}, [], range(30, 40)),
        "compacted": (compact | {"compression_type": "gzip"}, sent[:3] + sent[20:], range(3, 20)),
        "gap": (compact, sent[2:], range(2)),
        "empty": (compact, sent, []),
        **{codec: ({"compression_type": codec}, [], range(40)) for codec in ("snappy", "lz4", "zstd")},
    }
    topics = {f"{name}-{case}": details for case, details in cases.items()}
    for topic, (config, deleted, _) in topics.items():
        kafka.create(topic, **config)
        kafka.produce(topic, sent + [(key, None) for key, _ in deleted])
        if deleted:
            # Compaction keeps a tombstone until another record follows it.
            [extra] = kafka.produce(topic, [("extra", "deleted")])
            node.api(f"STREAM.MSG.DELETE.{topic}", seq=extra.offset() + 1, no_erase=True)
    node.update(f"{name}-limit", max_msgs=10)
    until(lambda: all(node.count(topic) == len(left) for topic, (*_, left) in topics.items()))
    assert kafka.offset(f"{name}-limit", OffsetSpec.earliest()) == 0

    with contextlib.ExitStack() as stack:
        followers = Followers(kafka, java)
        readers = {
            (client, topic): stack.enter_context(getattr(followers, client)(topic))
            for client in Followers.CLIENTS
            for topic in topics
            # KafkaJS has no other codec than gzip.
            if client != "kafkajs" or not topic.endswith(tuple(CODECS))
        }
        for (client, topic), reader in readers.items():
            expected = [(0, offset, *sent[offset]) for offset in topics[topic][-1]]
            assert list(islice(reader, len(expected))) == expected, (client, topic)

        ends = {topic: kafka.produce(topic, [("last", "end")])[0].offset() for topic in topics}

        for (client, topic), reader in readers.items():
            assert next(reader) == (0, ends[topic], "last", "end"), (client, topic)
