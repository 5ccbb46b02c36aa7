import aiohttp
import nats
import pytest
from connector import Instance, Streams
from support.harness import Node
from support.services import PASSWORD, Certificates, Kafka, Postgres, Redis


@pytest.fixture(scope="session")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="session")
def kafka(certificates):
    with Kafka(certificates) as server:
        yield server


@pytest.fixture(scope="session")
def postgres(certificates):
    with Postgres(certificates) as server:
        server.execute(f"CREATE USER secure PASSWORD '{PASSWORD}'")
        yield server


@pytest.fixture(scope="session")
def redis(certificates):
    with Redis(certificates) as server:
        yield server


@pytest.fixture
def cluster_size():
    return 1


@pytest.fixture
async def nodes(tmp_path, cluster_size):
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http:
        nodes = [Node(tmp_path, f"n{number + 1}", http) for number in range(cluster_size)]
        try:
            for node in nodes:
                node.configure(nodes)
                node.start()
            for node in nodes:
                await node.ready()
            yield nodes
        finally:
            for node in nodes:
                node.kill()


@pytest.fixture
async def streams(nodes):
    urls = [node.nats_url for node in nodes]
    client = await nats.connect(urls, reconnect_time_wait=0.1, max_reconnect_attempts=-1)
    yield Streams(client)
    await client.close()


@pytest.fixture
def connect(tmp_path, nodes):
    """Starts an instance with a whole file, or with one connector `c`. Its log is shown if the test fails."""
    instances = []

    def connect(file=None, env=None, lease="10s", **connector):
        config = file or {"lease": lease, "connectors": {"c": connector}}
        instances.append(Instance(tmp_path, nodes, config, env))
        return instances[-1]

    yield connect
    for instance in instances:
        instance.kill()
    for instance in instances:
        log = instance.log.read_text()
        print(f"--- {instance.log.name}\n{log[-3000:]}")
        assert "panicked" not in log and PASSWORD not in log
