"""The rules of Fetch, in single requests."""

import uuid

import pytest
from confluent_kafka import KafkaError
from kafka.protocol.consumer import FetchRequest, FetchResponse
from support.brokers import until
from support.harness import STEADY
from support.kafka_clients import Kafka, result
from wire import Wire, batch, leader, records

NOT_FOUND, WRONG_EPOCH, WRONG_NAMING, UNKNOWN_ID = 70, 71, 106, 100
WITHOUT_SESSION = (0, -1)


@pytest.fixture(scope="module")
def node(shared):
    return shared.start()[0]


def create(node, name, partitions, **config):
    Kafka([node]).create(name, partitions, **config)
    for partition in range(partitions):
        leader([node], name, partition)


def request(topic, offsets, session=WITHOUT_SESSION, forget=(), version=12, wait_ms=1, max_bytes=1 << 20):
    """`topic` is a name or an id, and `offsets` has an offset by partition."""
    asked, named = FetchRequest.FetchTopic, {"topic" if isinstance(topic, str) else "topic_id": topic}
    partitions = [
        asked.FetchPartition(partition=index, fetch_offset=offset, partition_max_bytes=1 << 20)
        for index, offset in offsets.items()
    ]
    return FetchRequest[version if "topic" in named else 13](
        max_wait_ms=wait_ms,
        min_bytes=1,
        max_bytes=max_bytes,
        session_id=session[0],
        session_epoch=session[1],
        topics=[asked(**named, partitions=partitions)] if offsets else [],
        forgotten_topics_data=[FetchRequest.ForgottenTopic(**named, partitions=list(forget))]
        if forget
        else [],
    )


def fetch(wire, *arguments, **options):
    return wire.call(request(*arguments, **options), FetchResponse)


def contents(response):
    """By partition, the error code or the values."""
    assert response.error_code == 0
    partitions = (partition for topic in response.responses for partition in topic.partitions)
    return {p.partition_index: p.error_code or [value for _, value in records(p)] for p in partitions}


def test_a_session_reports_only_the_partitions_that_changed(node, name):
    create(node, name, 3)
    wire, producer = Wire(node), Wire(node)
    first = fetch(wire, name, {0: 0, 1: 0, 2: 0}, (0, 0))
    id = first.session_id
    assert id and contents(first) == {0: [], 1: [], 2: []}
    assert contents(fetch(wire, name, {}, (id, 1))) == {}

    wire.send(request(name, {}, (id, 2), wait_ms=60_000))
    producer.produce(name, batch(b"a"))

    assert contents(FetchResponse.decode(wire.read(), 12, header=True)) == {0: [b"a"]}
    assert contents(fetch(wire, name, {}, (id, 3))) == {0: [b"a"]}
    assert contents(fetch(wire, name, {0: 1}, (id, 4), forget=[1])) == {}
    producer.produce(name, batch(b"b"), batch(b"c"))
    assert contents(fetch(wire, name, {}, (id, 5), wait_ms=0)) == {0: [b"b"]}
    assert contents(fetch(wire, name, {0: 2, 1: 0}, (id, 6))) == {1: [b"c"]}
    for epoch, offsets in ((7, {1: 1, 2: 9}), (8, {})):
        assert contents(fetch(wire, name, offsets, (id, epoch))) == {2: KafkaError.OFFSET_OUT_OF_RANGE}


def test_partitions_of_a_session_take_turns_in_a_small_response(node, name):
    create(node, name, 3)
    wire = Wire(node)
    wire.produce(name, *[batch(b"v")] * 3)

    first = fetch(wire, name, {0: 0, 1: 0, 2: 0}, (0, 0), max_bytes=1)
    later = [fetch(wire, name, {}, (first.session_id, epoch), max_bytes=1) for epoch in (1, 2, 3)]

    assert contents(first) == {0: [b"v"], 1: [], 2: []}
    assert [contents(response) for response in later] == [{partition: [b"v"]} for partition in (1, 2, 0)]


def test_only_an_incremental_fetch_needs_its_session(node, name):
    def session():
        return fetch(wire, name, {0: 0}, (0, 0)).session_id

    create(node, name, 1)
    wire = Wire(node)
    wire.produce(name, batch(b"v"))

    for full in (WITHOUT_SESSION, (-1, -1), (7, 0)):
        response = fetch(wire, name, {0: 0}, full, version=7)
        assert (contents(response), response.session_id != 0) == ({0: [b"v"]}, full[1] == 0)
    assert fetch(wire, name, {}, (session() ^ 1, 1)).error_code == NOT_FOUND
    assert fetch(Wire(node), name, {}, (session(), 1)).error_code == NOT_FOUND
    assert fetch(wire, name, {}, (session(), 2)).error_code == WRONG_EPOCH
    assert fetch(wire, uuid.uuid4(), {}, (session(), 1)).error_code == WRONG_NAMING
    too_many = dict.fromkeys(range(10_001), 0)
    assert fetch(wire, name, too_many, (0, 0)).session_id == 0
    assert fetch(wire, name, too_many, (session(), 1)).error_code == NOT_FOUND
    wire.send(request("x" * 250, {0: 0}))
    assert wire.read() == b""


def test_an_id_names_a_topic_until_that_is_deleted(node, name):
    create(node, name, 1)
    wire, kafka = Wire(node), Kafka([node])
    old = wire.topic(name).topic_id
    wire.produce(name, batch(b"old"))
    assert contents(fetch(wire, old, {0: 0, 1: 0})) == {0: [b"old"], 1: KafkaError.UNKNOWN_TOPIC_OR_PART}
    assert contents(fetch(wire, old, {0: 1})) == {0: []}

    result(kafka.admin.delete_topics([name]))
    until(lambda: name not in kafka.topics())
    create(node, name, 1)
    wire.produce(name, batch(b"new", b"newer"))

    until(lambda: contents(fetch(wire, old, {0: 1})) == {0: UNKNOWN_ID})
    assert contents(fetch(wire, old, {0: 0})) == {0: UNKNOWN_ID}
    assert contents(fetch(wire, wire.topic(name).topic_id, {0: 1})) == {0: [b"newer"]}


@pytest.mark.slow
def test_an_id_names_a_topic_whose_first_partition_is_down(servers):
    nodes = servers.start(3, levee=STEADY)
    Kafka(nodes).create("orders", 6, 1)
    first, *others = (leader(nodes, "orders", partition) for partition in range(6))
    partition, second = next((at, node) for at, node in enumerate(others, 1) if node is not first)
    id = Wire(first).topic("orders").topic_id

    first.kill()
    # It forgets what it knew of the first partition.
    second.restart()
    leader([second], "orders", partition)

    assert contents(fetch(Wire(second), id, {partition: 0})) == {partition: []}
    assert contents(fetch(Wire(second), uuid.uuid4(), {partition: 0})) == {partition: UNKNOWN_ID}


def test_a_fetch_has_the_topics_codec_if_its_version_knows_that(node, name):
    def codec(version):
        response = fetch(wire, name, {0: 0}, version=version)
        assert contents(response) == {0: values}
        return response.responses[0].partitions[0].records[22] & 7

    create(node, name, 1)
    wire, kafka, values = Wire(node), Kafka([node]), [b"%01000d" % number for number in range(200)]
    wire.produce(name, batch(*values))

    for number, setting in enumerate(["uncompressed", "gzip", "snappy", "lz4", "zstd"]):
        kafka.alter(name, compression_type=setting)
        until(lambda number=number: codec(10) == number)
    assert codec(9) == 0
