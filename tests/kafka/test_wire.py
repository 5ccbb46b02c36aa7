"""Bad frames, bad batches, and the rules that clients rely on without showing them."""

import struct

import pytest
from confluent_kafka import KafkaError
from support.kafka_clients import Kafka
from wire import GZIP, Wire, batch, frame, leader, patched, produce_request, records

FRAMES = {
    "negative size": struct.pack(">i", -1),
    "empty": bytes(4),
    "over 16 MiB": struct.pack(">i", (16 << 20) + 1),
    "HTTP": b"GET / HTTP/1.1\r\n\r\n",
    "half a header": b"\0\0\0\3\0\3\0",
    "unknown key": frame(999, 0),
    "unknown version": frame(3, 99, bytes(8)),
    "no body": frame(3, 1),
    "count beyond the frame": frame(3, 1, b"\x7f\xff\xff\xff"),
    "string beyond the frame": frame(3, 1, b"\0\0\0\1\x7f\xffab"),
    "endless varint": frame(3, 12, b"\0" + b"\xff" * 20),
    "too many elements": frame(3, 4, struct.pack(">i", 100_001) + b"\0\1a" * 100_001 + b"\0"),
}
GOOD = batch(b"one", b"two")
# Positions in a batch.
MAGIC, ATTRIBUTES, COUNT = 16, 21, 57
DAMAGED, TOO_LARGE = {KafkaError.INVALID_MSG, KafkaError.INVALID_RECORD}, {KafkaError.MSG_SIZE_TOO_LARGE}
BATCHES = {
    "checksum": (GOOD.replace(b"two", b"tw0"), {KafkaError.INVALID_MSG}),
    "cut short": (GOOD[:-3], DAMAGED),
    "old format": (
        GOOD[:MAGIC] + b"\1" + GOOD[MAGIC + 1 :],
        DAMAGED | {KafkaError.UNSUPPORTED_FOR_MESSAGE_FORMAT},
    ),
    "high count": (patched(GOOD, COUNT, b"\x7f\xff\xff\xff"), DAMAGED),
    "low count": (patched(GOOD, COUNT, b"\0\0\0\1"), DAMAGED),
    **{f"not in codec {n}": (patched(GOOD, ATTRIBUTES, bytes([0, n])), DAMAGED) for n in range(1, 5)},
    "unknown codec": (
        patched(GOOD, ATTRIBUTES, b"\0\7"),
        DAMAGED | {KafkaError.UNSUPPORTED_COMPRESSION_TYPE},
    ),
    "control": (patched(GOOD, ATTRIBUTES, b"\0\x20"), DAMAGED),
    "over max_payload": (batch(b"small", bytes((1 << 20) + 1), codec=GZIP), TOO_LARGE),
    "over 8 MiB": (batch(*[bytes(500_000)] * 17, codec=GZIP), TOO_LARGE),
}


@pytest.fixture(scope="module")
def node(shared):
    return shared.start()[0]


@pytest.fixture
def wire(node, name):
    """A connection to the leader of both partitions of a new topic."""
    Kafka([node]).create(name, 2)
    for partition in range(2):
        leader([node], name, partition)
    return Wire(node)


@pytest.mark.parametrize("case", FRAMES)
def test_a_bad_frame_closes_only_its_connection(node, case):
    bystander = Wire(node)

    assert Wire(node).exchange(FRAMES[case]) == b""

    assert bystander.exchange(frame(18, 0))


@pytest.mark.parametrize("case", BATCHES)
def test_a_bad_batch_fails_alone(node, wire, name, case):
    bad, errors = BATCHES[case]
    failures = sum(node.samples("levee_kafka_failed_batches_total"))

    (error, _), other = wire.produce(name, bad, GOOD)

    assert error in errors and other == (0, 0)
    assert wire.produce(name, GOOD, GOOD) == [(0, 0), (0, 2)]
    assert sum(node.samples("levee_kafka_failed_batches_total")) == failures + 1


def test_a_newer_client_gets_the_versions_in_the_oldest_format(node):
    response = Wire(node).exchange(frame(18, 99, bytes(4)))

    assert struct.unpack_from(">ih", response) == (1, KafkaError.UNSUPPORTED_VERSION)
    assert (18, 0, 4) in struct.iter_unpack(">hhh", response[10:])


def test_pipelined_requests_keep_their_order_and_acks_0_gets_no_response(wire, name):
    for number in range(30):
        wire.send(produce_request(name, batch(b"%d" % number), acks=(0, 1, -1)[number % 3]))

    assert [wire.produced() for _ in range(20)] == [[(0, number)] for number in range(30) if number % 3]
    assert records(wire.fetch(name)) == [(number, b"%d" % number) for number in range(30)]


def test_sequences_and_epochs_of_a_producer(wire, name):
    def produce(epoch, sequence, id=7):
        return wire.produce(name, batch(b"v", producer=(id, epoch, sequence)))[0]

    out_of_order = (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
    for sequence in [*range(6), *range(1, 6)]:
        assert produce(0, sequence) == (0, sequence)
    assert [produce(0, 0), produce(0, 7), produce(1, 6)] == [out_of_order] * 3
    assert produce(1, 0) == (0, 6)
    assert produce(0, 6) == (KafkaError.INVALID_PRODUCER_EPOCH, -1)
    assert [produce(0, 2**31 - 1, id=8), produce(0, 0, id=8)] == [(0, 7), (0, 8)]


def test_a_large_batch_is_stored_and_a_small_fetch_makes_progress(wire, name):
    assert wire.produce(name, batch(*[bytes(500)] * 5000, codec=GZIP, producer=(7, 0, 0))) == [(0, 0)]

    fetched = wire.fetch(name, 4000, max_bytes=1)

    assert (fetched.high_watermark, records(fetched)[0]) == (5000, (4000, bytes(500)))


def test_only_the_leader_serves_a_partition(cluster, kafka, name):
    kafka.create(name)

    for follower in set(cluster) - {leader(cluster, name)}:
        wire = Wire(follower)
        fetched = wire.fetch(name)
        assert (fetched.error_code, fetched.high_watermark) == (KafkaError.NOT_LEADER_FOR_PARTITION, -1)
        assert wire.produce(name, GOOD) == [(KafkaError.NOT_LEADER_FOR_PARTITION, -1)]
        assert wire.fetch(name, partition=1).error_code == KafkaError.UNKNOWN_TOPIC_OR_PART
