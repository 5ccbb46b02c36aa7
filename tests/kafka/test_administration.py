"""What operators' tools ask of topics and groups."""

import struct

import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from support.brokers import until
from support.harness import STEADY, TIMEOUT
from support.kafka_clients import Kafka, refused, result
from wire import Wire, frame


def text(value):
    return struct.pack(">h", len(value)) + value.encode()


def test_two_replicas_become_three_and_each_leader_is_preferred(kafka, node, name):
    kafka.create(name, 6, 2)

    def with_leaders():
        found = Wire(node).topic(name).partitions
        return not any(p.error_code for p in found) and found

    partitions = until(with_leaders)

    assert [(len(p.replica_nodes), p.replica_nodes[0]) for p in partitions] == [
        (3, p.leader_id) for p in partitions
    ]


def test_the_topic_of_offsets_is_not_created(kafka, node):
    found = kafka.producer().list_topics("__consumer_offsets", TIMEOUT).topics["__consumer_offsets"]

    assert found.error.code() == KafkaError.UNKNOWN_TOPIC_OR_PART
    with refused("INVALID_REQUEST"):
        kafka.create("__consumer_offsets")
    assert node.names("__") == []


def test_a_topic_that_a_request_names_twice_is_created_once(node, name):
    topic = text(name) + struct.pack(">ihii", 1, 1, 0, 0)

    response = Wire(node).exchange(
        frame(19, 2, struct.pack(">i", 2) + topic * 2 + struct.pack(">ib", 30_000, 0))
    )

    errors = [struct.unpack_from(">h", result)[0] for result in response.split(text(name))[1:]]
    assert errors == [0, KafkaError.TOPIC_ALREADY_EXISTS]


@pytest.mark.slow
def test_a_creation_waits_for_a_quorum_as_long_as_its_timeout_allows(servers):
    nodes = servers.start(3, levee=STEADY)
    Kafka(nodes).create("first")
    patient, hasty = Wire(nodes[0]), Wire(nodes[0])

    def create(name, timeout_ms):
        topic = text(name) + struct.pack(">ihii", 1, 1, 0, 0)
        return frame(19, 2, struct.pack(">i", 1) + topic + struct.pack(">ib", timeout_ms, 0))

    def error(response):
        return struct.unpack_from(">h", response, 15)[0]

    for node in nodes[1:]:
        node.kill()
    patient.socket.sendall(create("a", 120_000))
    assert b"timeout has passed" in hasty.exchange(create("b", 100))
    # Without a timeout, this ends when the first attempt of the patient request does.
    assert error(hasty.exchange(create("c", 0))) == KafkaError.REQUEST_TIMED_OUT
    for node in nodes[1:]:
        node.start()

    assert error(patient.read()) == 0


def test_a_message_size_that_max_payload_rules_out_is_logged_when_it_is_set(cluster, kafka, name):
    def warnings():
        return sum(
            node.log.read_text().count(f"{name} of account $G has max.message.bytes") for node in cluster
        )

    result(kafka.admin.create_topics([NewTopic(name, 1, config={"max.message.bytes": "5000000"})]))
    kafka.alter(name, segment_ms="5")
    until(lambda: warnings() == 1)

    kafka.alter(name, max_message_bytes="6000000")
    until(lambda: warnings() == 2)


def test_each_server_reports_the_sizes_of_its_replicas(cluster, kafka, node, name):
    kafka.create(name, 2, 1)
    kafka.produce(name, [{"value": bytes(1000 * (1 + at)), "partition": at} for at in range(2)])
    request = frame(35, 1, struct.pack(">i", 1) + text(name) + struct.pack(">iii", 2, 0, 1))

    sizes = []
    for server in cluster:
        _, found, partitions = Wire(server).exchange(request).partition(text(name))
        sizes += [entry[:2] for entry in struct.iter_unpack(">iqq?", partitions[4:])] if found else []

    assert sorted(sizes) == [(at, node.info(f"{name}~{at}")["state"]["bytes"]) for at in range(2)]


def test_the_acl_apis_report_that_there_are_no_acls(kafka, node):
    acl = (ResourceType.TOPIC, "t", ResourcePatternType.LITERAL, "User:ann", "*")
    acl += (AclOperation.READ, AclPermissionType.ALLOW)

    for attempt in (
        lambda: result(kafka.admin.create_acls([AclBinding(*acl)])),
        lambda: result(kafka.admin.delete_acls([AclBindingFilter(*acl)])),
    ):
        with refused("SECURITY_DISABLED"):
            attempt()
    # librdkafka hides the error of a description.
    response = Wire(node).exchange(frame(29, 1, struct.pack(">bhbhhbb", 1, -1, 1, -1, -1, 1, 1)))
    assert struct.unpack_from(">h", response, 8) == (KafkaError.SECURITY_DISABLED,)
