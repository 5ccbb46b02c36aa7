"""The Kafka port is no way around certificates, rate limits or schemas, and its responses are bounded."""

import contextlib
import json
import socket
import struct
import uuid

import pytest
from confluent_kafka import KafkaError
from support.brokers import until
from support.harness import LEVEE, STEADY, TIMEOUT
from support.kafka_clients import Kafka, pairs, refused, rows, values
from support.kafka_nodes import Node, http, run
from support.services import Certificates
from test_access import login, wire_login
from wire import Wire, batch, frame, leader, produce_request

METADATA = frame(3, 1, bytes(4))
USERS = "authorization { users [{ user: ann, password: pw }, { user: bob, password: pw }] }"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def verifying(certificates):
    files = ", ".join(f"{key}: '{path}'" for key, path in certificates.mutual.items())
    return f"tls {{ {files}, verify: true }}"


def test_where_certificates_guard_the_client_port_a_client_needs_one_or_a_password(servers, verifying):
    (node,) = servers.start(top=verifying)
    assert not Wire(node).exchange(METADATA)
    wire_login(node, "anyone", KafkaError.SASL_AUTHENTICATION_FAILED)
    until(lambda: "this server requires client certificates" in node.log.read_text())

    node.reload(top=f"{verifying}, {USERS}, no_auth_user: ann")
    assert not Wire(node).exchange(METADATA)
    assert wire_login(node, "ann").exchange(METADATA)

    node.reload(top=f"{verifying}, {USERS}, no_auth_user: ann", kafka="no_auth_user: bob")
    guest = Wire(node)
    assert guest.exchange(METADATA)
    node.reload(top=f"{verifying}, {USERS}, no_auth_user: ann")
    assert not guest.read()


def test_a_verified_certificate_is_enough(servers, certificates, verifying):
    (node,) = servers.start(top=verifying, kafka=verifying)
    identity = {"ssl_certificate_location": certificates.cert, "ssl_key_location": certificates.key}
    kafka = Kafka([node], security_protocol="SSL", ssl_ca_location=certificates.ca, **identity)

    kafka.produce("orders", [("k", "v")])

    assert values(kafka.read("orders")) == [b"v"]


def test_check_names_each_port_that_is_open_without_credentials(tmp_path, verifying):
    def open_ports(top, kafka=""):
        config = tmp_path / "levee.conf"
        config.write_text(f"""
            server_name: n1, port: -1, jetstream {{ store_dir: '{tmp_path}/store' }}, {top}
            websocket {{ port: -1, no_tls: true }}, mqtt {{ port: -1 }}, leafnodes {{ port: -1 }}
            levee {{
              event_gateway {{ listen: '0.0.0.0:0' }}
              kafka {{ listen: '127.0.0.1:0', listeners {{ outer {{ listen: '0.0.0.0:0', {kafka} }} }} }}
            }}""")
        lines = run(LEVEE, "check", "-c", config, expect=None).splitlines()
        found = [line.split(" can connect to ")[0] for line in lines if "without credentials" in line]
        return {line.split("warning")[1].strip().removeprefix("clients of ") for line in found}

    outer, of_nats_server = "levee.kafka.listeners.outer", {"WebSocket clients", "mqtt", "leaf nodes"}
    assert open_ports("") == of_nats_server | {"clients", "levee.event_gateway", outer}
    assert open_ports(verifying) == set()
    assert open_ports(USERS) == set()
    assert open_ports(USERS, "no_auth_user: ann") == {outer}


def send_kafka(node, user, value):
    wire = wire_login(node, user)
    wire.send(produce_request("orders", batch(value)))
    return wire.socket


def send_nats(node, user, value):
    client = socket.create_connection(("127.0.0.1", node.port), TIMEOUT)
    client.sendall(b'CONNECT {"verbose":false,"user":"%s","pass":"pw"}\r\nPING\r\n' % user.encode())
    assert b"PONG\r\n" in client.makefile("rb")
    client.sendall(b"PUB kafka.orders %d\r\n%s\r\n" % (len(value), value))
    return client


def send_mqtt(node, user, value):
    def packet(kind, *parts):
        body = b"".join(parts)
        return (
            bytes([kind, len(body) & 0x7F | 0x80, len(body) >> 7] if body[127:] else [kind, len(body)]) + body
        )

    def text(value):
        return struct.pack(">H", len(value)) + value.encode()

    client = socket.create_connection(("127.0.0.1", node.mqtt), TIMEOUT)
    client.sendall(packet(0x10, text("MQTT"), b"\4\xc2\0\0", text(uuid.uuid4().hex), text(user), text("pw")))
    assert client.makefile("rb").read(4) == b"\x20\2\0\0"
    client.sendall(packet(0x30, text("kafka/orders"), value))
    return client


def test_a_new_connection_waits_for_the_messages_of_an_earlier_one_in_any_protocol(servers):
    senders = {"ann": send_kafka, "cy": send_nats, "dee": send_mqtt}
    users = ", ".join(f"{{ user: {user}, password: pw }}" for user in [*senders, "bob"])
    limits = ", ".join(f"{{ user: {user}, bytes_per_second: 10 }}" for user in senders)
    top = f"authorization {{ users [{users}] }}, no_auth_user: bob"
    (node,) = servers.start(top=top, levee=f"rate_limits: [{limits}]")
    kafka = Kafka([node])
    kafka.create("orders")
    leader([node], "orders")

    with contextlib.ExitStack() as stack:
        for count, (user, send) in enumerate(senders.items(), 1):
            with send(node, user, bytes(10_000)):
                until(lambda count=count: node.count("orders") == count)
            for send_later in senders.values():
                stack.enter_context(send_later(node, user, b"late"))
        for count, send in enumerate(senders.values(), len(senders) + 1):
            stack.enter_context(send(node, "bob", b"free"))
            until(lambda count=count: node.count("orders") >= count)

        assert values(kafka.read("orders")) == [bytes(10_000)] * 3 + [b"free"] * 3

        node.reload(top=top)
        until(lambda: values(kafka.read("orders")).count(b"late") == 9)


def test_a_limited_producer_loses_nothing_and_keeps_its_order(servers):
    (node,) = servers.start(
        top=USERS, levee="rate_limits: [{ user: ann, messages_per_second: 500, burst: 10 }]"
    )
    kafka = login(node, "ann")

    sent = kafka.produce("orders", pairs(200), batch_num_messages=20)

    assert rows(kafka.read("orders")) == rows(sent)


def test_a_request_that_repeats_a_large_topic_gets_a_bounded_response(kafka, node, name):
    kafka.create(name, leader_replication_throttled_replicas=",".join(["0:1"] * 7500))
    resource = struct.pack(">bh", 2, len(name)) + name.encode() + struct.pack(">i", -1)

    response = Wire(node).exchange(frame(32, 1, struct.pack(">i", 4000) + resource * 4000 + b"\0"))

    assert len(response) < 10 << 20 and b"ask for fewer resources" in response


class GatewayOnFirst(Node):
    def configure(self, nodes, **settings):
        super().configure(nodes, **settings)
        if self is not nodes[0]:
            gateway = f"event_gateway {{ listen: '127.0.0.1:{self.gateway}' }}"
            self.config.write_text(self.config.read_text().replace(gateway, ""))


@pytest.mark.slow
def test_a_bus_enforces_its_schemas_on_servers_with_and_without_the_gateway(servers):
    nodes = servers.start(3, GatewayOnFirst, levee=STEADY)
    kafka = Kafka(nodes)

    def put(path, spec):
        http(nodes[0].gateway, f"/v1/buses/shop{path}", json.dumps(spec).encode(), "PUT")

    def event(kind, data):
        attributes = {"specversion": "1.0", "id": "1", "source": "/till", "type": kind}
        headers = {f"ce_{key}": value for key, value in attributes.items()}
        return {"value": data, "headers": headers | {"content-type": "application/json"}}

    def is_led_by(wanted):
        if leader(nodes, "BUS_shop") is wanted:
            return True
        placement = json.dumps({"placement": {"preferred": wanted.name}}).encode()
        nodes[0].request("$JS.API.STREAM.LEADER.STEPDOWN.BUS_shop", placement)
        return False

    put("", {"schema_mode": "enforce"})
    put("/types/sale", {"schema": {"type": "object", "required": ["total"]}})
    good = [event("sale", json.dumps({"total": number})) for number in range(50)]
    for wanted in nodes[:2]:
        until(lambda wanted=wanted: is_led_by(wanted))
        kafka.produce("BUS_shop", good, enable_idempotence=True, batch_num_messages=5)
        with refused("INVALID_RECORD"):
            kafka.produce("BUS_shop", [event("sale", "{}")])

    assert values(kafka.read("BUS_shop")) == [one["value"].encode() for one in good] * 2
    kafka.produce("BUS_shop", [event("refund", "{}"), {"value": "raw"}])
    put("", {"schema_mode": "strict"})
    until(
        lambda: (
            Wire(leader(nodes, "BUS_shop")).produce("BUS_shop", batch(b"raw"))[0][0]
            == KafkaError.INVALID_RECORD
        )
    )


def test_a_topic_is_not_created_automatically_in_place_of_a_stream_that_a_bus_uses(servers):
    (node,) = servers.start()
    kafka = Kafka([node])
    node.create("payments", subjects=["payments.>"])
    http(node.gateway, "/v1/buses/shop", b"{}", "PUT")
    http(node.gateway, "/v1/buses/till", b'{"stream": "payments", "subject": "payments.{type}"}', "PUT")
    for stream in ["BUS_shop", "payments"]:
        node.api(f"STREAM.DELETE.{stream}")

    def error(topic):
        return kafka.producer().list_topics(topic, timeout=TIMEOUT).topics[topic].error

    for topic in ["BUS_shop", "DEAD_shop", "ATTEMPTS_shop", "payments"]:
        assert error(topic).code() == KafkaError.UNKNOWN_TOPIC_OR_PART
        assert topic not in node.names()
    until(lambda: error("BUS_other") is None)

    http(node.gateway, "/v1/buses/till", method="DELETE")
    until(lambda: error("payments") is None)
