"""The backlog of a device that takes nothing stays in the stream, and not in the server's memory."""

import pytest
from support.brokers import until
from support.harness import STEADY
from support.mqtt_clients import PUBACK, V5, Raw

RECEIVE_MAXIMUM_36 = b"\x21\0\x24"


def bound_consumers(nodes):
    accounts = [one for node in nodes for one in node.get("/jsz?consumers=1")["account_details"]]
    streams = [one for account in accounts for one in account.get("stream_detail", [])]
    consumers = [one for stream in streams for one in stream.get("consumer_detail", [])]
    return len({one["name"] for one in consumers if one.get("push_bound")})


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_stalled_devices_pause_their_consumers_and_later_get_each_message_once(start, monkeypatch, count):
    monkeypatch.setenv("GOMEMLIMIT", "16MiB")
    nodes = start(count, top=f"max_pending: 2MB, levee {{ {STEADY} }}", mqtt="ack_wait: '10m'")
    devices = [
        Raw.connected(node.mqtt, f"device{number}", V5, properties=RECEIVE_MAXIMUM_36)
        for number, node in enumerate(nodes * 3)
    ]
    publisher = Raw.connected(nodes[0].mqtt, "publisher")
    for number in range(36):
        publisher.publish(f"settings/{number}", b"on", 1, flags=1)
        publisher.expect(PUBACK, 1)
    # These retained messages fill the windows, so the consumers' messages have to wait in the server.
    for device in devices:
        device.subscribe("firmware", 1)
        device.subscribe("settings/+", 1)
    unacknowledged = [(device, device.message()[1]) for device in devices for _ in range(36)]
    # Less than `max_pending`, so only the budget that they share can pause them.
    parts = [bytes([n]) * 50_000 for n in range(36)]
    for part in parts:
        publisher.publish("firmware", part, 1)
        publisher.expect(PUBACK, 1)

    until(lambda: bound_consumers(nodes) == 0)

    for device, id in unacknowledged:
        device.ack(PUBACK, id)
    for part in parts:
        for device in devices:
            _, id, payload = device.message()
            assert payload == part
            device.ack(PUBACK, id)
    for device in devices:
        device.ping()
    until(lambda: bound_consumers(nodes) == len(devices))


def test_a_device_with_a_full_socket_outlasts_more_than_max_pending(start):
    (node,) = start(top="max_pending: 2MB, write_deadline: '10m'", mqtt="ack_wait: '10m'")
    device, publisher = (Raw.connected(node.mqtt, name) for name in ("device", "publisher"))
    device.subscribe("firmware", 1)
    parts = [bytes([n]) * 100_000 for n in range(100)]
    for part in parts:
        publisher.publish("firmware", part, 1)
        publisher.expect(PUBACK, 1)

    for part in parts:
        _, id, payload = device.message()
        assert payload == part
        device.ack(PUBACK, id)
