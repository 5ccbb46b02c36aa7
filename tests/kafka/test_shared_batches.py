"""The readers of a partition share encoded batches, and none gets a stale one."""

import json
import time

import pytest
from kafka.protocol.consumer import FetchRequest, FetchResponse
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import Kafka
from test_access import ACCOUNTS, wire_login
from wire import Wire, batch, leader, records

VALUES = [b"%02000d" % number for number in range(10)]
ALL = list(enumerate(VALUES))


@pytest.fixture(scope="module")
def node(shared):
    return shared.start()[0]


def cached(node):
    return sum(node.samples("levee_kafka_cached_records_total"))


def fill(node, stream, values=VALUES, headers=None, user=None):
    """The subjects end in the offsets."""

    async def publish(client):
        for number, value in enumerate(values):
            reply = await client.request(f"{stream}.{number}", value, TIMEOUT, headers=headers)
            assert "error" not in json.loads(reply.data)

    node.with_nats(publish, user)


def read(node, topic, **options):
    return records(Wire(node).fetch(topic, **options))


def share(node, fetch, expected=ALL):
    """Fetches until all records come from the cache."""

    def hits():
        before = cached(node)
        assert fetch() == expected
        return cached(node) - before == len(expected)

    until(hits)


def shared_topic(node, name, headers=None, **config):
    node.create(name, **config)
    fill(node, name, headers=headers)
    leader([node], name)
    share(node, lambda: read(node, name))


def test_a_lone_reader_fills_no_cache(node, name):
    node.create(name)
    fill(node, name)
    wire, before = Wire(node), cached(node)

    for _ in range(3):
        until(lambda: records(wire.fetch(name)) == ALL)

    assert cached(node) == before


def test_readers_with_other_offsets_and_limits_get_their_own_records(node, name):
    node.create(name)
    fill(node, name)
    leader([node], name)
    share(node, lambda: read(node, name, offset=6), ALL[6:])

    def joins():
        read(node, name, offset=6)
        before = cached(node)
        assert read(node, name, offset=5) == ALL[5:]
        return cached(node) - before == 4

    until(joins)
    share(node, lambda: read(node, name))
    assert read(node, name, max_bytes=7000) == ALL[:3]
    node.publish(f"{name}.new", b"new")
    fetched = Wire(node).fetch(name)
    assert (records(fetched), fetched.high_watermark) == ([*ALL, (10, b"new")], 11)


@pytest.mark.parametrize(
    "remove",
    [
        lambda node, name: node.api(f"STREAM.MSG.DELETE.{name}", seq=5, no_erase=True),
        lambda node, name: node.api(f"STREAM.MSG.DELETE.{name}", seq=5),
        lambda node, name: node.api(f"STREAM.PURGE.{name}", filter=f"{name}.4"),
        lambda node, name: node.levee("erase", name, "--subject", f"{name}.4", "--yes"),
    ],
    ids=["delete", "secure-delete", "purge", "erase"],
)
def test_a_removed_record_is_not_served(node, name, remove):
    shared_topic(node, name)

    remove(node, name)

    assert read(node, name) == ALL[:4] + ALL[5:]
    share(node, lambda: read(node, name), ALL[:4] + ALL[5:])


def test_a_record_that_a_newer_one_has_replaced_is_not_served(node, name):
    shared_topic(node, name, max_msgs_per_subject=1)

    node.publish(f"{name}.4", b"newer")

    assert read(node, name) == [*ALL[:4], *ALL[5:], (10, b"newer")]


@pytest.mark.parametrize(
    ("config", "headers"), [({"max_age": 4 * 10**9}, None), ({"allow_msg_ttl": True}, {"Nats-TTL": "4s"})]
)
def test_an_expired_record_is_not_served(node, name, config, headers):
    node.create(name, **config)
    leader([node], name)
    fill(node, name, headers=headers)
    expired_at = time.time() + 4

    def is_gone():
        is_due, found = time.time() > expired_at, set(read(node, name)) & set(ALL)
        assert not (is_due and found)
        return not found

    until(is_gone)


def test_a_topic_that_is_created_again_has_only_its_own_records(node, name):
    shared_topic(node, name)

    node.api(f"STREAM.DELETE.{name}")
    node.create(name)
    fill(node, name, VALUES[::-1])
    leader([node], name)

    assert read(node, name) == list(enumerate(VALUES[::-1]))


def test_the_records_of_an_open_or_aborted_transaction_are_not_shared(node, name):
    def committed():
        asked = FetchRequest.FetchTopic
        partition = asked.FetchPartition(partition=0, fetch_offset=0, partition_max_bytes=1 << 20)
        request = FetchRequest[5](
            replica_id=-1,
            max_wait_ms=0,
            min_bytes=0,
            max_bytes=1 << 20,
            isolation_level=1,
            topics=[asked(topic=name, partitions=[partition])],
        )
        return records(Wire(node).call(request, FetchResponse).responses[0].partitions[0])

    kafka = Kafka([node])
    kafka.create(name)
    leader([node], name)
    Wire(node).produce(name, batch(*VALUES))
    producer = kafka.producer(transactional_id=name)
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce(name, b"open")
    assert producer.flush(TIMEOUT) == 0

    for _ in range(3):
        assert read(node, name) == [*ALL, (10, b"open")]
    share(node, committed)
    assert read(node, name) == [*ALL, (10, b"open")]
    producer.abort_transaction(TIMEOUT)
    assert [value for _, value in read(node, name) if value in (*VALUES, b"open")] == VALUES


def test_a_reader_with_a_denied_subject_neither_uses_nor_fills_the_cache(servers):
    (node,) = servers.start(top=ACCOUNTS.replace("kafka.orders.secret", "orders.4"))
    node.api("STREAM.CREATE.orders", "ann", name="orders", subjects=["orders.>"])
    fill(node, "orders", user="ann")

    def fetch(user):
        return records(wire_login(node, user).fetch("orders"))

    for _ in range(3):
        until(lambda: fetch("reader") == ALL[:4] + ALL[5:])
    share(node, lambda: fetch("ann"))
    assert fetch("reader") == ALL[:4] + ALL[5:]


def test_the_cache_stays_within_its_share_of_the_memory(servers, monkeypatch):
    monkeypatch.setenv("GOMEMLIMIT", "32MiB")
    (node,) = servers.start()
    node.create("S")
    values = [bytes([number]) * 300_000 for number in range(6)]
    fill(node, "S", values)
    leader([node], "S")
    for entry in enumerate(values):
        share(node, lambda entry=entry: read(node, "S", offset=entry[0], max_bytes=301_000), [entry])

    before = cached(node)
    assert read(node, "S", offset=2, max_bytes=301_000) == [(2, values[2])]
    assert cached(node) == before
