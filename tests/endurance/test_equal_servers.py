"""No server would lead better than another when all are equally slow or busy, so no leader may move for its health."""

import asyncio
import contextlib
import os
import re
import subprocess
import sys
import time

import nats
from support.faults import preloading
from support.harness import TIMEOUT

SECONDS = float(os.environ.get("LEVEE_EQUAL_SECONDS", "600"))
BUSY_PROCESSES = int(os.environ.get("LEVEE_BUSY_PROCESSES", str(4 * os.cpu_count())))
# The harness would choose a longer one.
DEFAULT_TIMEOUT = "failure_timeout: '400ms'"
# The servers notice a change at different moments, and those near the threshold of 500 ms may disagree for long.
SYNC_MILLISECONDS = [1000, 0, 3000, 250, 500, 0, 600, 2000, 100, 400]
STEP_DOWN = re.compile(r".*the leader .* and steps down.*")


@contextlib.asynccontextmanager
async def load(nodes):
    """A client of each server publishes to a stream of its own. None may wait for longer than `TIMEOUT`."""

    async def publish(js, stream):
        acknowledged = time.monotonic()
        while not ended.is_set():
            with contextlib.suppress(nats.errors.Error):
                await js.publish(stream, os.urandom(16 << 10))
                acknowledged = time.monotonic()
            assert time.monotonic() - acknowledged < TIMEOUT, f"{stream} acknowledges nothing"
            await asyncio.sleep(0.2)

    ended = asyncio.Event()
    async with contextlib.AsyncExitStack() as clients, asyncio.TaskGroup() as publishers:
        for node in nodes:
            js = (await clients.enter_async_context(await node.nats())).jetstream(timeout=TIMEOUT / 3)
            await js.add_stream(name=f"OF_{node.name}", max_msgs=1000, num_replicas=3)
            publishers.create_task(publish(js, f"OF_{node.name}"))
        yield
        ended.set()


@contextlib.contextmanager
def busy_cores():
    # The alarm ends them even if the test is killed.
    spin = f"import signal\nsignal.alarm({int(SECONDS) + 1})\nwhile True: pass"
    with contextlib.ExitStack() as processes:
        for _ in range(BUSY_PROCESSES):
            processes.callback(processes.enter_context(subprocess.Popen([sys.executable, "-c", spin])).kill)
        yield


def step_downs(nodes):
    return [f"{node.name}: {line}" for node in nodes for line in STEP_DOWN.findall(node.log.read_text())]


async def test_equally_slow_disks_move_no_leader(start, tmp_path):
    flag, staged = tmp_path / "slow", tmp_path / "staged"
    nodes = await start([*preloading("faults", tmp_path), f"SLOW_DISK_FLAG={flag}"], levee=DEFAULT_TIMEOUT)

    async with load(nodes):
        for milliseconds in SYNC_MILLISECONDS:
            staged.write_text(str(milliseconds))
            staged.replace(flag)
            await asyncio.sleep(SECONDS / len(SYNC_MILLISECONDS))

    assert all("problem disk_slow" in node.log.read_text() for node in nodes)
    assert step_downs(nodes) == []


async def test_equally_busy_servers_move_no_leader(start):
    nodes = await start(levee=DEFAULT_TIMEOUT)

    async with load(nodes):
        with busy_cores():
            await asyncio.sleep(SECONDS)

    assert step_downs(nodes) == []
