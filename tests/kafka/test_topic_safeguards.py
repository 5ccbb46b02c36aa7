"""The topic configs that protect data. The steps that Kafka can take too run against both."""

import signal
import time

import pytest
from reference import apache_kafka
from support.brokers import until
from support.harness import STEADY, TIMEOUT, freeze
from support.kafka_clients import Kafka, refused, values
from support.kafka_nodes import Node, Servers

UNLIMITED = str(2**63 - 1)
HOUR = 3600 * 1000


@pytest.fixture(scope="module", params=["levee", pytest.param("kafka", marks=pytest.mark.slow)])
def brokers(request, tmp_path_factory):
    """Three servers. The last test that takes them kills one."""
    if request.param == "levee":
        with Servers(tmp_path_factory.mktemp("safeguards")) as servers:
            yield servers.start(3)
    else:
        with apache_kafka(3, log_cleaner_backoff_ms=200) as started:
            yield started


def follower(brokers, topic):
    admin = Kafka(brokers).admin
    found = until(lambda: (now := admin.list_topics(topic, TIMEOUT)).topics[topic].partitions and now)
    port = found.brokers[found.topics[topic].partitions[0].leader].port
    return next(broker for broker in brokers if broker.kafka != port)


def test_timestamps_out_of_bounds_refuse_their_batch(brokers, name):
    kafka, now = Kafka(brokers), int(1000 * time.time())
    bounds = {"message_timestamp_before_max_ms": HOUR, "message_timestamp_after_max_ms": HOUR}
    kafka.create(name, **bounds)
    kafka.create(f"{name}-appended", message_timestamp_type="LogAppendTime", **bounds)

    for distance in (-HOUR, HOUR):
        kafka.produce(name, [{"value": "near", "timestamp": now + distance // 2}])
        far = {"value": "far", "timestamp": now + 2 * distance}
        with refused("INVALID_TIMESTAMP"):
            kafka.produce(name, [far])
        kafka.produce(f"{name}-appended", [far])

    assert values(kafka.read(name)) == [b"near"] * 2


def test_a_deleted_value_goes_after_the_longest_lag_and_the_last_record_stays(brokers, name):
    kafka = Kafka(brokers)
    kafka.create(name, cleanup_policy="compact", max_compaction_lag_ms=100, delete_retention_ms=0)
    kafka.produce(name, [("ann", "address"), ("ann", None)])

    def is_gone():
        # Kafka closes a segment only when a record arrives.
        (last,) = kafka.produce(name, [("bob", None)])
        time.sleep(0.3)
        records = kafka.read(name)
        assert records[-1].offset() == last.offset(), "readers wait for the record before the end offset"
        return all(record.key() != b"ann" for record in records)

    until(is_gone, 3 * TIMEOUT)


def test_a_minimum_of_all_replicas_refuses_acks_all_while_one_is_down(brokers, name):
    kafka = Kafka(brokers)
    kafka.create(name, min_insync_replicas=3)
    kafka.create(f"{name}-single", replicas=1, min_insync_replicas=2)
    kafka.produce(name, [("k", "three")])
    kafka.produce(f"{name}-single", [("k", "one")])
    victim = follower(brokers, name)
    kafka = Kafka([broker for broker in brokers if broker is not victim])

    victim.kill()

    def in_sync():
        return kafka.admin.list_topics(name, TIMEOUT).topics[name].partitions[0].isrs

    until(lambda: len(in_sync()) == 2, 3 * TIMEOUT)
    with refused("NOT_ENOUGH_REPLICAS"):
        kafka.produce(name, [("k", "two")], retries=0)
    if isinstance(victim, Node):
        others = [node for node in brokers if node is not victim]
        until(lambda: any("min.insync.replicas needs 3" in str(node.get("/problemz")) for node in others))
    kafka.produce(name, [("k", "leader")], acks=1)
    kafka.alter(name, min_insync_replicas="2")
    kafka.produce(name, [("k", "quorum")])
    assert values(kafka.read(name)) == [b"three", b"leader", b"quorum"]


def test_the_ack_waits_for_the_last_replica_of_the_minimum(servers, name):
    nodes = servers.start(3, levee=STEADY)
    kafka, reports = Kafka(nodes), []
    kafka.create(name, min_insync_replicas=3)
    paused = follower(nodes, name)
    other = next(node for node in nodes if node is not paused)
    producer = Kafka([other]).producer(enable_idempotence=True)
    producer.produce(name, "first")
    assert producer.flush(TIMEOUT) == 0

    freeze(paused)
    try:
        producer.produce(name, "second", on_delivery=lambda error, _: reports.append(error))
        assert producer.flush(0.5) == 1
    finally:
        paused.process.send_signal(signal.SIGCONT)

    assert (producer.flush(TIMEOUT), reports) == (0, [None])
    assert values(kafka.read(name)) == [b"first", b"second"]


def test_configs_that_are_not_in_effect_are_reported_and_described_as_they_apply(servers):
    (node,) = servers.start()
    kafka = Kafka([node])

    def causes():
        problems = node.get("/problemz")["problems"]
        return " ".join(one["cause"] for one in problems if one["kind"] == "setting_ineffective")

    kafka.create("short", cleanup_policy="compact", max_compaction_lag_ms=5000, flush_messages=1)
    ignored = {"unclean.leader.election.enable": "true", "remote.storage.enable": "true"}
    ignored |= {"max.compaction.lag.ms": "1000", "flush.messages": "1"}
    kafka.create("t", cleanup_policy="compact", min_compaction_lag_ms=2000, segment_bytes=1 << 20, **ignored)
    node.levee("option", "set", "t", "fsync=background")

    until(lambda: all(config in causes() for config in ignored))
    assert (
        "Kafka topic t of account $G: the topic config remote.storage.enable is not" in node.log.read_text()
    )
    assert "topic short" not in node.log.read_text()
    applies = dict(zip(ignored, ["false", "false", "2000", UNLIMITED], strict=True))
    assert kafka.config("t").items() >= (applies | {"flush.ms": "100", "segment.bytes": "1048576"}).items()
    assert kafka.config("short").items() >= {"min.compaction.lag.ms": "5000", "flush.messages": "1"}.items()
    kafka.alter("t", **dict.fromkeys(ignored))
    until(lambda: not causes())
