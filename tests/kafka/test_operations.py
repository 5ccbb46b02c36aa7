"""Metrics, problems, backups and tiering."""

import contextlib
import json
import re
import subprocess
import time
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, TopicPartition
from confluent_kafka.admin import OffsetSpec
from kafka import KafkaConsumer
from support.brokers import until
from support.harness import LEVEE, TIMEOUT
from support.kafka_clients import Kafka, pairs, refused, result, rows, take, values
from wire import Wire, batch, leader


def test_a_group_is_described_measured_and_deleted(cluster, kafka, name):
    def samples(metric, **labels):
        return [value for node in cluster for value in node.samples(f"levee_kafka_{metric}", **labels)]

    produced, fetched = sum(samples("produced_records_total")), sum(samples("fetched_records_total"))
    kafka.create(name, 3)
    kafka.produce(name, [{"value": "v", "partition": number % 3} for number in range(30)])
    kafka.commit(name, name, {0: 4, 1: 9})

    with kafka.consumer(name, client_id="billing") as consumer:
        consumer.subscribe([name])
        take(consumer, 17)
        until(lambda: samples("group_lag", group=name, topic=name) == [17])
        until(lambda: samples("group_members", group=name) == [1])
        assert sum(samples("connections")) > 0
        status = cluster[1].levee("status", "--streams", expect=None)
        assert re.search(rf"{name} +3 +30 +", status) and re.search(rf"{name} +\w+ +1 +17\n", status), status
        (member,) = result(kafka.admin.describe_consumer_groups([name])).members
        assert (member.client_id, len(member.assignment.topic_partitions)) == ("billing", 3)
        listed = kafka.admin.list_consumer_groups().result(TIMEOUT)
        assert not listed.errors and [group.group_id for group in listed.valid].count(name) == 1
        with refused("NON_EMPTY_GROUP"):
            result(kafka.admin.delete_consumer_groups([name]))

    assert sum(samples("produced_records_total")) == produced + 30
    assert sum(samples("fetched_records_total")) >= fetched + 17
    until(lambda: not result(kafka.admin.describe_consumer_groups([name])).members)
    result(kafka.admin.delete_consumer_groups([name]))
    assert kafka.committed(name) == {}


def is_failing(node):
    return any(node.samples("levee_problem", kind="kafka_failing"))


def test_groups_that_cannot_be_stored_are_a_problem_until_the_limit_is_raised(servers):
    def account(streams):
        limited = f"A {{ jetstream {{ max_streams: {streams} }}, users [{{ user: a, password: pw }}] }}"
        return f"accounts {{ {limited}, OPS {{ users [{{ user: ops, password: pw }}] }} }}, no_auth_user: a, system_account: OPS"

    (node,) = servers.start(top=account(1))
    kafka, wire = Kafka([node]), Wire(node)
    kafka.create("orders")
    assert not is_failing(node)

    assert wire.coordinator().error_code == KafkaError.COORDINATOR_NOT_AVAILABLE

    until(lambda: is_failing(node))
    assert "kafka_failing" in node.levee("status", "--json", "--user", "ops", "--password", "pw", expect=None)
    node.reload(top=account(2))
    until(lambda: Wire(node).coordinator().error_code == 0)
    kafka.commit("billing", "orders", {0: 0})
    until(lambda: not is_failing(node))


def test_servers_that_share_an_address_are_a_problem(servers):
    nodes = servers.start(3)

    nodes[2].configure(nodes, kafka=f"advertise: '127.0.0.1:{nodes[0].kafka}'")
    nodes[2].restart()
    until(lambda: any(map(is_failing, nodes)))

    nodes[2].configure(nodes)
    nodes[2].restart()
    until(lambda: not any(map(is_failing, nodes)))


def test_a_backup_restores_partitions_and_a_group(servers, java, backup):
    (old,), (new,) = servers.start(), servers.start()
    kafka = Kafka([old])
    kafka.create("shop.paid", 3, retention_ms=3_600_000)
    sent = kafka.produce("shop.paid", pairs(60))
    first = kafka.consume("billing", "shop.paid", 25)
    kafka.create("retried")
    retried = batch(b"once", producer=(7, 0, 0))
    assert Wire(leader([old], "retried")).produce("retried", retried) == [(0, 0)]

    backup(old, "create")
    backup(new, "restore")

    kafka = Kafka([new])
    assert new.names() == old.names()
    assert kafka.config("shop.paid")["retention.ms"] == "3600000"
    assert rows(first + kafka.consume("billing", "shop.paid", 35)) == rows(sent)
    assert new.publish("kafka.shop:paid.ann")["stream"] == f"shop:paid~{java.partitions(['ann'], 3)[0]}"
    assert new.count("shop:paid") == 61
    assert Wire(new).produce("retried", retried) == [(0, 0)]


def test_a_restore_names_the_topic_that_a_client_created_in_its_place(servers, backup):
    (old,), (new,) = servers.start(), servers.start()
    Kafka([old]).create("orders", 2)
    backup(old, "create")
    Kafka([new]).produce("orders", pairs(1))

    assert "the stream orders exists without partitions" in backup(new, "restore", expect=3)
    assert new.count("orders") == 1


@pytest.mark.parametrize("selection", [[], ["--stream", "orders"]], ids=["with its group", "alone"])
@pytest.mark.parametrize("commits_itself", [False, True], ids=["manual commits", "auto commit"])
@pytest.mark.slow
@pytest.mark.parametrize("gap", ["--leave-gap", "--no-gap"])
def test_a_member_that_outlives_a_restore_skips_no_record(servers, backup, selection, commits_itself, gap):
    """kafka-python forgets the leader epoch of its position after an empty fetch."""
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.produce("orders", pairs(10))
    settings = {"auto_offset_reset": "earliest", "heartbeat_interval_ms": 300}
    settings |= {"enable_auto_commit": commits_itself, "auto_commit_interval_ms": 200}
    consumer = KafkaConsumer("orders", group_id="billing", bootstrap_servers=kafka.bootstrap, **settings)
    received = set()

    def has_received(records):
        batches = consumer.poll(timeout_ms=100).values()
        received.update(record.value.decode() for records in batches for record in records)
        return {value for _, value in records} <= received

    with contextlib.closing(consumer):
        until(lambda: has_received(pairs(10)))
        consumer.commit()
        backup(node, "create")
        kafka.produce("orders", pairs(10, 10))
        until(lambda: has_received(pairs(10, 10)))
        consumer.poll(timeout_ms=1500)

        backup(node, "restore", "--overwrite", "--yes", gap, *selection)
        kafka.produce("orders", pairs(20, 100))

        until(lambda: has_received(pairs(20, 100)))


def test_a_backup_that_is_restored_twice_after_a_deletion_skips_no_record(servers, backup):
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.produce("orders", pairs(10))
    backup(node, "create")

    def restore():
        result(kafka.admin.delete_topics(["orders"]))
        backup(node, "restore", "--stream", "orders", "--no-gap")
        return Wire(node).topic("orders").partitions[0].leader_epoch

    first_epoch = restore()
    kafka.produce("orders", pairs(10, 10))
    kafka.consume("billing", "orders", 20)
    # An epoch's number counts whole seconds.
    time.sleep(1)
    second_epoch = restore()
    new = kafka.produce("orders", pairs(20, 100))

    assert second_epoch > first_epoch
    until(lambda: node.samples("levee_kafka_group_lag", group="billing") == [20])
    assert rows(kafka.consume("billing", "orders", 20)) == rows(new)
    # A consumer outside a group has only its leader epoch.
    with kafka.consumer("unused") as consumer:
        consumer.assign([TopicPartition("orders", 0, 20, leader_epoch=first_epoch)])
        assert rows(take(consumer, 20)) == rows(new)


def test_a_group_starts_over_in_a_partition_that_is_created_again(servers):
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.create("orders", 2)
    kafka.produce("orders", pairs(20))
    kafka.consume("billing", "orders", 20)

    node.api("STREAM.DELETE.orders~1")
    node.update("orders")
    new = kafka.produce("orders", pairs(60, 100))

    assert rows(kafka.consume("billing", "orders", 60)) == rows(new)


@pytest.mark.parametrize("gap", ["--leave-gap", "--no-gap"])
def test_an_offset_goes_back_to_where_a_longer_history_differs(servers, backup, gap):
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.produce("orders", pairs(10))
    early = json.loads(backup(node, "create", "--json"))["id"]
    later = kafka.produce("orders", pairs(40, 10))
    backup(node, "create")
    backup(node, "restore", "--stream", "orders", "--overwrite", "--yes", gap, "--backup", early)
    kafka.produce("orders", pairs(10, 100))
    kafka.consume("billing", "orders", 20)

    backup(node, "restore", "--stream", "orders", "--overwrite", "--yes", gap)

    assert rows(kafka.consume("billing", "orders", 40)) == rows(later)


def test_a_partitioned_topic_is_restored_by_its_name(servers, backup):
    (node,) = servers.start()
    kafka = Kafka([node])
    for topic in ["orders", "orders2"]:
        kafka.create(topic, 3)
    sent = kafka.produce("orders", pairs(30))
    backup(node, "create")
    for topic in ["orders", "orders2"]:
        result(kafka.admin.delete_topics([topic]))

    backup(node, "restore", "--stream", "orders")

    assert node.names() == ["orders~0", "orders~1", "orders~2"]
    assert rows(kafka.read("orders")) == rows(sent)


def test_tiered_partitions_are_read_and_searched_by_time(kafka, node, name):
    node.create(name, num_replicas=3, metadata={"levee.partitions": "2", "levee.local_retention": "100KB"})
    sent = [{"value": bytes([n]) * 50_000, "partition": n // 10, "timestamp": 1000 + n} for n in range(20)]
    kafka.produce(name, sent, batch_num_messages=1)

    until(lambda: all(node.info(f"{name}~{p}").get("tier", {}).get("last_seq", 0) >= 6 for p in range(2)))

    assert sorted(values(kafka.read(name))) == [record["value"] for record in sent]
    assert kafka.offset(name, OffsetSpec.for_timestamp(1003)) == 3
    assert node.message(f"{name}~1", 1)[2] == sent[10]["value"]


def test_levee_dev_serves_the_kafka_ports_that_it_prints(tmp_path):
    output = tmp_path / "output"
    # It derives its other ports from this one. They are all below those that other tests reserve.
    command = [LEVEE, "dev", "--dir", "dev", "--port", "5322"]
    with output.open("w") as log, subprocess.Popen(command, cwd=tmp_path, stdout=log, stderr=log) as dev:
        try:
            listed = until(lambda: re.search(r"^Kafka: +(\S+) \(", output.read_text(), re.MULTILINE))[1]
            nodes = [SimpleNamespace(kafka=int(port)) for port in re.findall(r":(\d+)", listed)]
            kafka, ports = Kafka(nodes), {node.kafka for node in nodes}

            assert len(ports) == 3
            until(
                lambda: (
                    {one.port for one in kafka.admin.list_topics(timeout=TIMEOUT).brokers.values()} == ports
                )
            )
            sent = kafka.produce("orders", pairs(3))
            assert rows(kafka.read("orders")) == rows(sent)
        finally:
            dev.terminate()
