"""What `levee export` and `levee migrate` do with MQTT's streams."""

import json
import subprocess

from brokers import NatsServer
from clients import V3
from harness import LEVEE, TIMEOUT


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
