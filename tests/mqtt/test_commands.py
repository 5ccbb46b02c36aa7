"""What `levee export`, `levee migrate` and `levee backup` do with MQTT's streams."""

import json
import subprocess

import pytest
from support.brokers import NatsServer
from support.harness import LEVEE, TIMEOUT, levee_backup
from support.mqtt_clients import DISCONNECT, PUBACK, V3, Raw


def levee(node, *arguments, file=None):
    command = [LEVEE, *arguments, "--no-context", "-s", f"nats://127.0.0.1:{node.port}"]
    done = subprocess.run(command, input=file, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def leave_session(paho, node):
    client = paho(node.mqtt, V3, "device", expiry=60)
    client.subscribe("a/#", 1)
    client.publish("a/b", "x", retain=True)


def test_an_export_has_the_limits_of_the_streams_and_no_sessions(start, paho):
    node = start()[0]
    leave_session(paho, node)
    assert json.loads(levee(node, "export", "--json")) == {}

    levee(node, "apply", "-f", "-", file="streams: {$MQTT_messages: {max_age: 1h}}")

    streams = json.loads(levee(node, "export", "--json"))["streams"]
    assert list(streams) == ["$MQTT_messages"]
    assert streams["$MQTT_messages"]["max_age"] == "1h0m0s" and "consumers" not in streams["$MQTT_messages"]


def test_a_migration_skips_the_streams_of_nats_server_with_a_warning(start, paho):
    source, target = start(kind=NatsServer)[0], start()[0]
    leave_session(paho, source)
    levee(source, "apply", "-f", "-", file="streams: {ORDERS: {}}")

    flags = ["--from", f"nats://127.0.0.1:{source.port}", "--cutover", "--yes", "--idle", "0s", "--json"]
    report = json.loads(levee(target, "migrate", *flags))

    assert [(stream["name"], stream["state"]) for stream in report["streams"]] == [("ORDERS", "cut_over")]
    assert any(warning.startswith("$MQTT_rmsgs: skipped") for warning in report["warnings"])
    assert list(json.loads(levee(target, "export", "--json"))["streams"]) == ["ORDERS"]


@pytest.mark.parametrize("gap", ["--leave-gap", "--no-gap"])
def test_sessions_get_the_messages_to_which_a_restore_gives_their_sequences(start, tmp_path, gap):
    node = start()[0]
    publisher = Raw.connected(node.mqtt, "publisher")

    def publish(payload):
        publisher.publish("charge", payload, 1)
        publisher.expect(PUBACK, 1)

    clients = {name: Raw.connected(node.mqtt, name, flags=0) for name in ("connected", "resumed")}
    for client in clients.values():
        client.subscribe("charge", 2)
    levee_backup(node, tmp_path, "create")
    publish(b"lost")
    for client in clients.values():
        _, id, _ = client.message()
        client.ack(PUBACK, id)
        client.ping()
    clients["resumed"].send(DISCONNECT)
    assert clients["resumed"].read() is None

    levee_backup(node, tmp_path, "restore", "--stream", "$MQTT_messages", "--overwrite", "--yes", gap)
    publish(b"new")

    clients["resumed"] = Raw.connected(node.mqtt, "resumed", flags=0)
    assert [client.message()[2] for client in clients.values()] == [b"new"] * 2
