"""A record is a message: what NATS, MQTT and HTTP clients see of it, and Kafka clients of theirs."""

import json
from datetime import datetime

import pytest
from support.brokers import until
from support.harness import STRUCTURED, TIMEOUT, event
from support.kafka_clients import refused, values
from support.kafka_nodes import http
from support.mqtt_clients import V5, Nats, Paho
from wire import leader

AWKWARD = [
    None,
    b"",
    b"text",
    b" padded ",
    b"two\r\nlines",
    b"base64:-",
    b"base64:YQ==",
    "é".encode(),
    bytes(range(256)),
]
NAMES = [
    "",
    "a b",
    "a:b",
    "%41",
    "größe",
    "a\r\nb",
    "ce_type",
    "ce-type",
    "CE_Type",
    "ce_",
    "Source-x",
    "Levee-x",
]
INSTRUCTIONS = [
    "Nats-Msg-Id",
    "nats-rollup",
    "Nats-Expected-Stream",
    "Kafka-Key",
    "Kafka-Tombstone",
    "Kafka-Batch",
]


def test_a_record_returns_exactly_as_it_was_produced(kafka, name):
    kafka.create(name)
    sent = [{"key": key, "value": value, "headers": []} for key in AWKWARD for value in AWKWARD]
    for header in [*NAMES, *INSTRUCTIONS, "Nats-Subject"]:
        headers = [pair for value in AWKWARD for pair in ((header, value), ("between", b"1"))]
        sent.append({"key": None, "value": b"v", "headers": headers})
    for index, record in enumerate(sent):
        record["timestamp"] = 1_700_000_000_000 + (-1) ** index * index

    kafka.produce(name, sent, enable_idempotence=True)

    for r, record in zip(kafka.read(name), sent, strict=True):
        assert {
            "key": r.key(),
            "value": r.value(),
            "headers": r.headers() or [],
            "timestamp": r.timestamp()[1],
        } == record


def test_nats_sees_the_documented_message(kafka, node, name):
    topic, stream = f"{name}.paid", f"{name}:paid"
    kafka.create(topic)
    headers = [("a", b"1"), ("b", b"\0\xff"), ("a", None), ("ce_type", b"paid"), ("Nats-Msg-Id", b"1")]

    kafka.produce(
        topic, [{"key": "k", "value": b"\0\1", "headers": headers, "timestamp": 5}, {"timestamp": 6}]
    )

    assert node.info(stream)["config"]["subjects"] == [f"kafka.{stream}", f"kafka.{stream}.>"]
    subject, lines, payload = node.message(stream, 1)
    assert (subject, payload) == (f"kafka.{stream}", b"\0\1")
    assert {line for line in lines if line.startswith("Kafka-")} == {"Kafka-Key: k", "Kafka-Timestamp: 5"}
    own = [line for line in lines if not line.startswith("Kafka-")]
    assert own == ["a: 1", "b: base64:AP8=", "a: base64:-", "ce-type: paid", "Source-Nats-Msg-Id: 1"]
    _, lines, payload = node.message(stream, 2)
    assert (sorted(lines), payload) == (["Kafka-Timestamp: 6", "Kafka-Tombstone: true"], b"")


def test_a_nats_message_becomes_a_record(kafka, node, name):
    kafka.create(name)
    subject = f"kafka.{name}.ann"
    node.publish(subject, b"\0", {"Nats-Msg-Id": "1", "ce-type": "paid", "raw": "base64:AP8="})
    node.publish(
        subject, b"", {"Kafka-Key": "base64:AP8=", "Kafka-Tombstone": "true", "Kafka-Timestamp": "7"}
    )

    plain, tombstone = kafka.read(name)

    assert (plain.offset(), plain.key(), plain.value()) == (0, b"ann", b"\0")
    assert dict(plain.headers()) == {"Nats-Subject": subject.encode(), "ce_type": b"paid", "raw": b"\0\xff"}
    stored = datetime.fromisoformat(node.api(f"STREAM.MSG.GET.{name}", seq=1)["message"]["time"])
    assert abs(plain.timestamp()[1] - 1000 * stored.timestamp()) <= 1
    assert (tombstone.key(), tombstone.value(), tombstone.timestamp()[1]) == (b"\0\xff", None, 7)


def test_a_work_queue_is_a_topic_whose_records_choose_their_subject(kafka, node, name):
    node.create(name, subjects=[f"{name}.*.>"], retention="workqueue")
    headers = [[("Nats-Subject", f"{name}.eu.new".encode())], [("Nats-Subject", b"elsewhere")], []]

    kafka.produce(name, [{"value": "v", "headers": given} for given in headers])

    assert [record.headers() or [] for record in kafka.read(name)] == headers
    assert [node.message(name, seq)[0] for seq in (1, 2, 3)] == [
        f"{name}.eu.new",
        f"{name}._._",
        f"{name}._._",
    ]


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@pytest.mark.parametrize("retention", ["interest", "workqueue"])
def test_a_group_is_refused_where_acknowledgments_remove_records(kafka, node, name, retention, protocol):
    node.create(name, retention=retention)

    with kafka.consumer(name, group_protocol=protocol) as consumer:
        consumer.subscribe([name])
        refusal = consumer.poll(TIMEOUT).error()

    assert "Policy violation" in refusal.str()


def test_core_and_mqtt_subscribers_on_another_server_get_records(cluster, kafka, name):
    kafka.create(name)
    leading = leader(cluster, name)
    other = next(node for node in cluster if node is not leading)
    core, device = Nats(other.port, f"kafka.{name}"), Paho(other.mqtt, V5)
    device.subscribe(f"kafka/{name}")
    # A route keeps the order of subscriptions.
    Nats(other.port, name).probe(Nats(leading.port, "unused"), name)

    kafka.produce(name, [("k", "one"), ("k", "two")])

    assert [core.next()[3] for _ in range(2)] == device.payloads(2) == ["one", "two"]
    device.publish(f"kafka/{name}/lamp", "on")
    until(lambda: other.count(name) == 3)
    assert values(kafka.read(name)) == [b"one", b"two", b"on"]
    device.disconnect()


def test_cloudevents_pass_between_a_bus_and_kafka(kafka, node, name):
    http(node.gateway, f"/v1/buses/{name}", b"{}", "PUT")
    attributes = event(1, subject="50% größer")
    headers = {f"ce_{key}": value for key, value in attributes.items()} | {"content-type": "application/json"}

    with http(node.gateway, f"/v1/buses/{name}/events?from=all") as reader:
        kafka.produce(f"BUS_{name}", [{"value": '{"total": 3}', "headers": headers}])
        line = until(lambda: (line := reader.readline()).startswith(b"data: ") and line)

    assert json.loads(line[6:]) == attributes | {"datacontenttype": "application/json", "data": {"total": 3}}
    sent = attributes | {"id": "2", "partitionkey": "ann", "data": {"total": 4}}
    http(node.gateway, f"/v1/buses/{name}", json.dumps(sent).encode(), headers=STRUCTURED)
    (record,) = kafka.read(f"BUS_{name}", 1)
    assert (record.key(), json.loads(record.value())) == (b"ann", {"total": 4})
    received = {key: value.decode() for key, value in record.headers()}
    assert {key: received.get(key) for key in headers} == headers | {"ce_id": "2"}, received


def test_a_stream_that_republishes_into_another_refuses_records(kafka, node, name):
    node.create(f"{name}-copy")
    node.create(name, republish={"src": f"{name}.>", "dest": f"{name}-copy.>"})

    with refused("INVALID_RECORD"):
        kafka.produce(name, [("k", "v")])

    assert node.count(name) == 0
