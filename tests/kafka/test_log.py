"""A server's log on a destination that blocks, and in the journal."""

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


@pytest.mark.parametrize("is_journal", [True, False])
def test_only_the_journal_gets_priorities(servers, tmp_path, monkeypatch, is_journal):
    (tmp_path / "n1.log").touch()
    named = (tmp_path / "n1.log" if is_journal else tmp_path).stat()
    monkeypatch.setenv("JOURNAL_STREAM", f"{named.st_dev}:{named.st_ino}")
    (node,) = servers.start(top="mappings { a: b }\nmappings { c: d }")
    node.config.write_text("bogus: 1")
    node.process.send_signal(signal.SIGHUP)
    until(lambda: "Failed to reload" in node.log.read_text())
    node.kill()
    node.start()
    assert node.process.wait(TIMEOUT) == 1

    lines = node.log.read_text().splitlines()
    for level, prefix in ("[INF]", ""), ("[WRN]", "<4>"), ("[ERR]", "<3>"):
        assert {line.split("[")[0] for line in lines if level in line} == {prefix if is_journal else ""}
    assert lines[-1].startswith("<3>") == is_journal


def test_a_log_file_is_reopened_and_rotated(servers, tmp_path):
    file = tmp_path / "own.log"
    (node,) = servers.start(top=f"logfile: '{file}'")

    file.rename(tmp_path / "moved.log")
    node.process.send_signal(signal.SIGUSR1)
    until(lambda: file.exists() and "File log re-opened" in file.read_text())

    node.configure([node], top=f"logfile: '{file}', log_size_limit: 1")
    node.process.send_signal(signal.SIGHUP)
    until(lambda: list(tmp_path.glob("own.log.*")))
    node.kill(signal.SIGTERM)
    rotated = "".join(one.read_text() for one in tmp_path.glob("own.log*"))
    assert "Rotated log" in rotated and "Server Exiting" in rotated
