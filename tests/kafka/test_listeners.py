"""Several listeners, and the first moments of a port."""

import json
import signal
import socket
import ssl
from types import SimpleNamespace

import pytest
from support.brokers import until
from support.harness import LEVEE, STEADY, TIMEOUT, free_port
from support.kafka_clients import Kafka, pairs, rows
from support.kafka_nodes import Node, http, run
from support.services import Certificates
from wire import Wire, frame

METADATA = frame(3, 1, bytes(4))
USERS = (
    "authorization { users [{ user: ann, password: pw }, { user: pod, password: pw }] }, no_auth_user: pod"
)


class TwoListeners(Node):
    """Its outer listener has TLS and no guest, and is advertised under another name."""

    def __init__(self, directory, name):
        super().__init__(directory, name)
        self.outer = SimpleNamespace(kafka=free_port())

    def configure(self, nodes, certificates, name="outer", guest="", **settings):
        tls = f"tls {{ cert_file: '{certificates.cert}', key_file: '{certificates.key}' }}"
        outer = f"listen: '127.0.0.1:{self.outer.kafka}', advertise: '127.1:{self.outer.kafka}', {tls}"
        kafka = f"listeners {{ {name} {{ {outer}, no_auth_user: '{guest}' }} }}"
        super().configure(nodes, **{"top": USERS, "kafka": kafka, **settings})


@pytest.mark.slow
def test_each_listener_has_its_own_addresses_tls_and_guest(servers, tmp_path):
    certificates = Certificates(tmp_path)
    nodes = servers.start(3, TwoListeners, certificates=certificates, levee=STEADY)
    tls = {
        "ssl_ca_location": certificates.ca,
        "ssl_endpoint_identification_algorithm": "none",
    }
    login = {"sasl_mechanism": "PLAIN", "sasl_username": "ann", "sasl_password": "pw"}
    inner, outer = Kafka(nodes), Kafka([nodes[0].outer], security_protocol="SASL_SSL", **tls, **login)

    def addresses(kafka):
        return {(one.host, one.port) for one in kafka.admin.list_topics(timeout=TIMEOUT).brokers.values()}

    until(lambda: addresses(inner) == {("127.0.0.1", node.kafka) for node in nodes})
    until(lambda: addresses(outer) == {("127.1", node.outer.kafka) for node in nodes})
    outer.create("orders", 3)
    sent = outer.produce("orders", pairs(20)) + inner.produce("orders", pairs(20, 20))
    assert rows(outer.consume("billing", "orders", 40)) == rows(inner.read("orders")) == rows(sent)

    stranger = Kafka([nodes[0].outer], security_protocol="SSL", **tls)
    until(lambda: stranger.admin.poll(0.1) >= 0 and "authentication error" in nodes[0].log.read_text())
    with http(nodes[0].monitoring, "/varz") as response:
        assert json.load(response)["kafka"]["listeners"]["outer"]["tls"]

    nodes[2].configure(nodes, certificates, name="other", levee=STEADY)
    nodes[2].restart()
    until(lambda: any(nodes[0].samples("levee_problem", kind="kafka_failing")))


def test_a_reload_changes_a_listeners_certificate_and_guest_and_nothing_else(servers, tmp_path_factory):
    old, new = (Certificates(tmp_path_factory.mktemp("certificates")) for _ in range(2))
    (node,) = servers.start(1, TwoListeners, certificates=old)

    def connect(certificates):
        wire = Wire(node.outer, ssl.create_default_context(cafile=certificates.ca))
        return wire.exchange(METADATA) and wire

    assert not connect(old)
    node.reload(certificates=new, guest="ann")
    guest = connect(new)
    assert b"127.1" in guest.exchange(METADATA)
    assert [one["authorized_user"] for one in node.get("/connz?auth=true")["connections"]] == ["ann"]

    accepted = node.config.read_text()
    for before, after in [("outer {", "other {"), ("'127.1:", "'127.2:"), (f":{node.outer.kafka}'", ":1'")]:
        refusals = node.log.read_text().count("Failed to reload")
        node.config.write_text(accepted.replace(before, after, 1))
        node.process.send_signal(signal.SIGHUP)
        until(lambda refusals=refusals: node.log.read_text().count("Failed to reload") > refusals)
        assert "levee.kafka.listeners" in node.log.read_text().rpartition("Failed to reload")[2]
    assert guest.exchange(METADATA)

    node.reload(certificates=new)
    assert not guest.read()
    assert Wire(node).exchange(METADATA)


@pytest.mark.parametrize(
    ("listeners", "error"),
    [
        ("a { advertise: 'h:1' }", 'the listener "a" needs `listen`'),
        ("'a.b' { listen: 1 }", "a listener's name has 1 to 32"),
        ("a { listen: 1, advertize: 'h:1' }", 'did you mean "advertise"'),
        ("a { listen: 1, no_auth_user: eve }", 'levee.kafka.listeners.a.no_auth_user "eve" is not'),
        ("a { listen: 1, tls { cert_file: none, key_file: none } }", "levee.kafka.listeners.a.tls"),
        (", ".join(f"n{at} {{ listen: {at} }}" for at in range(1, 10)), "more than 8 listeners"),
    ],
)
def test_a_mistake_in_a_listener_is_named(tmp_path, capsys, listeners, error):
    config = tmp_path / "levee.conf"
    config.write_text(f"jetstream {{}}\nlevee {{ kafka {{ listeners {{ {listeners} }} }} }}")

    run(LEVEE, "serve", "-t", "-c", config, expect=1)

    assert error in capsys.readouterr().out


def test_a_client_that_connects_as_soon_as_it_can_is_told_of_the_broker(servers):
    node = Node(servers.directory, "first")
    node.configure([node])
    node.start()
    servers.all.append(node)

    def is_open():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", node.kafka)) == 0

    until(is_open)

    # The count of brokers follows the correlation id. A server that takes too long closes the connection instead.
    assert until(lambda: Wire(node).exchange(METADATA))[4:8] == bytes([0, 0, 0, 1])
