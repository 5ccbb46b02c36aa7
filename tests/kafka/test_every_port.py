"""Protecting the client port protects every other port."""

import contextlib
import signal
import socket

import pytest
from support.brokers import Levee, until
from support.harness import TIMEOUT, free_port
from support.services import Certificates
from wire import frame

USERS = "authorization { users [{ user: ann, password: pw }] }"
NATS, LEAF = b"CONNECT {}\r\nPING\r\n", b'CONNECT {"name":"edge"}\r\n'
MQTT = b"\x10\x0c\0\4MQTT\4\2\0\0\0\0"
CONNACK, NOT_AUTHORIZED = b"\x20\2\0\0", b"\x20\2\0\5"


def get(path, headers="Connection: close"):
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n".encode()


def receives(client, wanted):
    """Reads until that text, a refusal or the end of the connection."""
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while not any(text in received for text in (wanted, b"Authorization Violation", NOT_AUTHORIZED)):
            if not (more := client.recv(4096)):
                break
            received += more
    return wanted in received


def admits(port, request, wanted, path=None):
    """With a `path`, the request is sent over WebSocket."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as client:
        if path:
            upgrade = (
                "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
                "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: mqtt"
            )
            client.sendall(get(path, upgrade))
            assert receives(client, b" 101 ")
            # A binary frame with a mask of zeros.
            request = bytes([0x82, 0x80 | len(request), 0, 0, 0, 0]) + request
        client.sendall(request)
        return receives(client, wanted)


def without_credentials(node, leaves):
    """Whether each port serves a client that has none."""
    session = get("/console/api/session", "Connection: close\r\nLevee-Console: 1")
    # The leaves differ in their names, because a hub takes two of one name for the same.
    other_leaf = LEAF.replace(b"edge", b"other")
    return {
        "websocket": admits(node.websocket, NATS, b"PONG", "/"),
        "websocket without CONNECT": admits(node.websocket, b"SUB > 1\r\nPING\r\n", b"PONG", "/"),
        "mqtt": admits(node.mqtt, MQTT, CONNACK),
        "mqtt over websocket": admits(node.websocket, MQTT, CONNACK, "/mqtt"),
        "leaf": admits(leaves, LEAF, b'"connect_info":true'),
        "leaf over websocket": admits(node.websocket, other_leaf, b'"connect_info":true', "/leafnode"),
        "kafka": admits(node.kafka, frame(3, 1, bytes(4)), b"127.0.0.1"),
        "event gateway": admits(node.gateway, get("/v1/buses"), b" 200 "),
        "console": admits(node.monitoring, session, b'"access":"local"'),
    }


@pytest.fixture
def files(tmp_path):
    return ", ".join(f"{key}: '{path}'" for key, path in Certificates(tmp_path).mutual.items())


def test_no_port_serves_a_client_without_credentials(servers, files):
    leaves, route, gateway = free_port(), free_port(), free_port()
    cluster = f"name: C, routes: ['nats://127.0.0.1:{route}']"

    def settings(verify="false", users="", password="authorization { user: node, password: own }"):
        top = f"""
            tls {{ {files}, verify: {verify} }}
            {users}
            leafnodes {{ listen: '127.0.0.1:{leaves}' }}
            cluster {{ {cluster}, port: {route}, {password} }}
            gateway {{ name: C, port: {gateway}, {password} }}"""
        return {"top": top, "levee": "console: read_only", "jetstream": "domain: C"}

    (node,) = servers.start(**settings(password=""))
    served = without_credentials(node, leaves)
    assert all(served.values()), served

    # The ports for servers do not follow the client port, so they need a password first.
    node.configure([node], **settings(users=USERS, password=""))
    node.process.send_signal(signal.SIGHUP)
    marks = [f"unencrypted_ports: [{key}]" for key in ("cluster", "gateway")]
    until(lambda: all(mark in node.log.read_text() for mark in marks))

    for protection in [
        settings(users=USERS),
        settings(verify="true"),
        settings(verify="true", users=f"{USERS}, no_auth_user: ann"),
    ]:
        node.reload(**protection)
        served = without_credentials(node, leaves)
        assert not any(served.values()), (protection, served)
    assert admits(node.websocket, b'CONNECT {"user":"ann","pass":"pw"}\r\nPING\r\n', b"PONG", "/")

    assert admits(gateway, b'CONNECT {"gateway":"west","name":"W"}\r\n', b"Authorization Violation")
    stranger = Levee(servers.directory, "stranger")
    stranger.config.write_text(f"listen: '127.0.0.1:-1', cluster {{ {cluster}, listen: '127.0.0.1:-1' }}")
    stranger.start()
    servers.all.append(stranger)
    until(lambda: "Authorization Violation" in stranger.log.read_text())
