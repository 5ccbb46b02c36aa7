import aiohttp
import pytest
from support.harness import TIMEOUT, Node


@pytest.fixture
async def start(tmp_path):
    """Starts three servers or fewer, none of which may exit or panic."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT)) as http:
        nodes = [Node(tmp_path, f"n{number}", http) for number in (1, 2, 3)]

        async def start(launcher=(), count=3, **settings):
            del nodes[count:]
            for node in nodes:
                node.launcher = launcher
                node.configure(nodes, **settings)
                node.start()
            for node in nodes:
                await node.ready()
            return nodes

        yield start
    started = [node for node in nodes if node.process]
    exited = [node.name for node in started if node.process.poll() is not None]
    for node in started:
        node.kill()
    for node in started:
        assert "panicked" not in node.log.read_text(), node.log
    assert not exited, f"the logs are in {tmp_path}"
