"""Fetches, HTTP readers and triggers share the server's budget for unread messages."""

import contextlib
import json
import socket

import pytest
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_nodes import http
from wire import FetchRequest, Wire, records

COUNT = 15


def put(node, path, spec):
    http(node.gateway, path, json.dumps(spec).encode(), "PUT", {"content-type": "application/json"}).close()


def fill(node, subject, count):
    async def publish(client):
        for _ in range(count):
            await client.request(subject, b"x" * 100_000, TIMEOUT)

    node.with_nats(publish)


def waiting_fetches(node, stack):
    """They have read the whole topic, and wait for more."""
    asked = FetchRequest.FetchTopic
    partition = asked.FetchPartition(partition=0, fetch_offset=0, partition_max_bytes=8 << 20)
    topics = [asked(topic="S", partitions=[partition])]
    # One that coincides with the test's own fetch is answered at once.
    while True:
        wire = Wire(node)
        stack.enter_context(wire.socket)
        stack.enter_context(wire.file)
        wire.send(
            FetchRequest[5](
                replica_id=-1,
                max_wait_ms=60_000,
                min_bytes=8 << 20,
                max_bytes=8 << 20,
                isolation_level=0,
                topics=topics,
            )
        )
        yield


def stalled_readers(node, stack):
    node.create("LARGE")
    fill(node, "LARGE.a", 60)
    while True:
        reader = stack.enter_context(socket.socket())
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        reader.connect(("127.0.0.1", node.gateway))
        reader.sendall(b"GET /v1/streams/LARGE/events?from=all HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n")
        assert b" 200 " in reader.recv(100)
        yield


def hung_trigger(node, stack):
    sink = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    put(node, "/v1/buses/b", {"stream": "S", "subject": "S.{type}"})
    put(node, "/v1/buses/b/triggers/t", {"sink": f"http://127.0.0.1:{sink.getsockname()[1]}/", "from": "all"})
    stack.callback(lambda: http(node.gateway, "/v1/buses/b/triggers/t", method="DELETE").close())
    while True:
        yield


@pytest.mark.parametrize("holder", [waiting_fetches, stalled_readers, hung_trigger])
def test_fetches_shrink_while_others_hold_the_memory(servers, monkeypatch, holder):
    monkeypatch.setenv("GOMEMLIMIT", "16MiB")
    (node,) = servers.start(top="max_pending: 2MB", gateway="\nallow_sinks: ['127.0.0.1']")
    node.create("S")
    fill(node, "S.a", COUNT)
    wire = Wire(node)

    def fetched():
        return len(records(wire.fetch("S", max_bytes=8 << 20)))

    until(lambda: fetched() == COUNT)
    with contextlib.ExitStack() as stack:
        holding = holder(node, stack)

        def shrinks():
            next(holding)
            return all(0 < fetched() < COUNT for _ in range(3))

        until(shrinks)
    until(lambda: fetched() == COUNT)
