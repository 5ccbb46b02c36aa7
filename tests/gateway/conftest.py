import aiohttp
import pytest
import ways
from support import matrix
from support.harness import Node, Sink, free_port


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
async def node(start, request):
    """One server with the bus `orders`. A case of the matrix sets the kind of its stream, and the way that `send` takes."""
    (kind, way), port = getattr(request, "param", ("plain", "http")), free_port()
    node = await start(**ways.settings(way, port))
    node.kind, node.bindings = kind, {"bindings": True} if way in ways.NEED_BINDINGS else {}
    if kind == "plain":
        await node.create("/v1/buses/orders", node.bindings)
    else:
        async with await node.nats() as client:
            config = {"name": "BUS_orders", "subjects": ["bus.orders.>"], "metadata": matrix.KINDS[kind]}
            await client.jetstream().add_stream(**config)
        await node.create("/v1/buses/orders", {"stream": "BUS_orders"} | node.bindings)
    async with ways.sender(node, way, port) as node.send:
        yield node


@pytest.fixture
async def sink():
    sink = await Sink().start()
    yield sink
    await sink.runner.cleanup()


@pytest.fixture
def without_hold(monkeypatch):
    """Gives the test's triggers `onOutage: deadLetter`, with which every failure uses up an attempt."""
    request = Node.request

    def with_dead_letters(node, method, path, body=None, *more, **options):
        if method == "PUT" and "/triggers/" in path and isinstance(body, dict):
            body = body | {"delivery": {"onOutage": "deadLetter"} | body.get("delivery", {})}
        return request(node, method, path, body, *more, **options)

    monkeypatch.setattr(Node, "request", with_dead_letters)
