"""A server's log on a destination that blocks."""

import contextlib
import os
import select
import signal
import subprocess

import pytest
from support.brokers import until
from support.harness import LEVEE, TIMEOUT
from support.kafka_nodes import Node


def fill(pipe):
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(pipe, b"\n" * 4096)


@pytest.mark.parametrize("destination", ["stderr", "file"])
def test_a_server_starts_serves_and_stops_with_a_blocked_log(servers, tmp_path, destination):
    node, fifo, log = Node(tmp_path, "n1"), tmp_path / "fifo", bytearray()
    os.mkfifo(fifo)
    pipe = os.open(fifo, os.O_RDWR | os.O_NONBLOCK)
    fill(pipe)
    node.configure([node], top="trace: true\n" + (f"logfile: '{fifo}'" if destination == "file" else ""))
    node.log.touch()
    with fifo.open("w") as stderr:
        node.process = subprocess.Popen([LEVEE, "-c", node.config], stderr=stderr)
    servers.all.append(node)

    async def overflow_the_queue(client):
        for _ in range(3000):
            await client.publish("x" * 3000)
        await client.flush(TIMEOUT)

    def reports_the_loss():
        with contextlib.suppress(BlockingIOError):
            while True:
                log.extend(os.read(pipe, 1 << 20))
                select.select([pipe], [], [], 0.1)
        return b"log lines were dropped" in log

    node.ready()
    node.with_nats(overflow_the_queue)
    node.create("S")
    node.publish("S.a")
    assert node.count("S") == 1

    until(reports_the_loss)
    assert b"Server is ready" in log

    fill(pipe)
    node.process.send_signal(signal.SIGTERM)
    assert node.process.wait(TIMEOUT) == 0
    os.close(pipe)
