"""Leaders and coordinators are killed while clients work."""

import pytest
from confluent_kafka import KafkaError
from support.brokers import until
from support.kafka_clients import JavaGroups, pairs, rows
from wire import Wire, batch, coordinator, leader


@pytest.fixture
def cluster(servers):
    return servers.start(3)


def test_idempotent_records_are_stored_once_and_in_order_through_leader_kills(cluster, kafka, java, name):
    kafka.create(name, 3)
    records = pairs(100_000)
    # The small buffer keeps batches in flight at each kill.
    java("producer", **kafka.settings, enable_idempotence="true", buffer_memory=256 << 10)

    for partition, first in enumerate((0, 40_000)):
        java.send(name, records[first : first + 10_000])
        victim = leader(cluster, name, partition)
        java.send(name, records[first + 10_000 : first + 20_000])
        victim.kill()
        java.send(name, records[first + 20_000 : first + 40_000])
        victim.restart()
    java.send(name, records[80_000:])
    acks = java.acks()

    for partition in range(3):
        offsets = [offset for where, offset in acks if where == partition]
        assert all(offset == index for index, offset in enumerate(offsets))
    stored = java.read(kafka, name)
    assert len(stored) == len(records)
    assert not set(stored) ^ {ack + record for ack, record in zip(acks, records, strict=True)}


def test_a_new_leader_and_a_restarted_cluster_know_the_batches_and_offsets(cluster, kafka, name):
    kafka.create(name)
    kafka.commit(name, name, {0: 1})
    first, second = batch(b"a", b"b", producer=(7, 0, 0)), batch(b"c", producer=(7, 0, 2))
    old = leader(cluster, name)
    assert Wire(old).produce(name, first) == [(0, 0)]

    old.kill()

    wire = Wire(leader(cluster, name))
    assert wire.produce(name, first) + wire.produce(name, second) == [(0, 0), (0, 2)]
    until(lambda: len(wire.metadata(name).brokers) == 2)

    for node in cluster:
        node.kill()
    for node in cluster:
        node.start()
    for node in cluster:
        node.ready()

    wire = Wire(leader(cluster, name))
    assert wire.produce(name, second) == [(0, 2)]
    assert wire.produce(name, batch(b"e", producer=(7, 0, 4))) == [
        (KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
    ]
    assert rows(kafka.consume(name, name, 2)) == [(0, 1, "key", "b"), (0, 2, "key", "c")]


@pytest.mark.slow
def test_groups_of_both_protocols_rebalance_while_their_coordinator_is_killed(cluster, kafka, java, name):
    kafka.create(name, 4)
    groups, sent = JavaGroups(java, kafka, name), []

    def pass_records():
        sent.extend(kafka.produce(name, pairs(200, len(sent)), enable_idempotence=True))
        until(lambda: groups.have_committed(len(sent)))

    groups.join("a")
    pass_records()

    victim = coordinator(cluster)
    groups.join("b")
    until(lambda: groups.follow() or groups.revocations)
    victim.kill()
    until(lambda: groups.have_owners("aabb"))
    pass_records()
    victim.restart()

    revocations = groups.revocations
    coordinator(cluster).kill()
    pass_records()
    assert groups.revocations == revocations, "the loss of a coordinator alone causes no rebalance"

    groups.leave("a")
    until(lambda: groups.have_owners("bbbb"))
    pass_records()
    for group in groups.names:
        assert sorted(groups.records[group]) == rows(sent)
