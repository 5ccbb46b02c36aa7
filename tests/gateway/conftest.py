import aiohttp
import pytest
from support.harness import Node, Sink


@pytest.fixture
async def new_node(tmp_path):
    """Makes servers that are not started yet. Their logs are shown if the test fails."""
    nodes = []
    timeout = aiohttp.ClientTimeout(total=None, sock_read=60)
    async with aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(limit=0)) as http:

        def new_node(name):
            nodes.append(Node(tmp_path, name, http))
            return nodes[-1]

        yield new_node
    for node in nodes:
        node.kill()
        log = node.log.read_text()
        print(f"--- {node.name}\n{log[-3000:]}")
        assert "panicked" not in log


@pytest.fixture
def start(new_node):
    """Starts a cluster."""

    async def start(count=1, **settings):
        nodes = [new_node(f"n{number + 1}") for number in range(count)]
        for node in nodes:
            node.configure(nodes, **settings)
            node.start()
        for node in nodes:
            await node.ready()
        return nodes if count > 1 else nodes[0]

    return start


@pytest.fixture
async def node(start):
    """One server with the bus `orders`."""
    node = await start()
    await node.create("/v1/buses/orders")
    return node


@pytest.fixture
async def sink():
    sink = await Sink().start()
    yield sink
    await sink.runner.cleanup()
