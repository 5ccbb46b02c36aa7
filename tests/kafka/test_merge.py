"""`levee backup restore --merge` brings back the records of a topic, and the events of a bus."""

import json

from support.kafka_clients import Kafka, pairs, values
from support.kafka_nodes import http


def contents(records):
    return sorted((r.partition(), r.key(), r.value(), r.timestamp()) for r in records)


def test_records_return_to_their_partitions_with_their_keys_and_times(servers, backup):
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.create("orders", partitions=3)
    kafka.produce("orders", pairs(5000), enable_idempotence=True)
    before = contents(kafka.read("orders"))
    backup(node, "create")
    node.api("STREAM.PURGE.orders")

    for _ in range(2):
        backup(node, "restore", "--merge", "--stream", "orders")

    assert len(before) == 5000
    assert contents(kafka.read("orders")) == before


def test_a_compacted_topic_gets_back_no_key_that_has_a_newer_value_or_a_tombstone(servers, backup):
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.create("users", cleanup_policy="compact")
    kafka.produce("users", [("lost", "1"), ("newer", "2"), ("deleted", "3"), ("deleted", None)])
    backup(node, "create")
    node.api("STREAM.PURGE.users")
    kafka.produce("users", [("newer", "4")])

    backup(node, "restore", "--merge", "--stream", "users")

    assert values(kafka.read("users")) == [b"4", b"1"]


def test_the_events_of_a_bus_are_not_transformed_again(servers, backup):
    (node,) = servers.start()
    http(node.gateway, "/v1/buses/shop", json.dumps({"transform": ".data.total += 1"}).encode(), "PUT")
    event = {"specversion": "1.0", "id": "1", "source": "/till", "type": "sale", "data": {"total": 1}}
    headers = {"content-type": "application/cloudevents+json"}
    http(node.gateway, "/v1/buses/shop", json.dumps(event).encode(), headers=headers)
    backup(node, "create")
    node.api("STREAM.PURGE.BUS_shop")

    backup(node, "restore", "--merge", "--stream", "BUS_shop")

    assert [json.loads(value) for value in values(Kafka([node]).read("BUS_shop"))] == [{"total": 2}]
