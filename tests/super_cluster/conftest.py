"""Super-clusters of real servers. A failed test shows the logs of the servers that it has used."""

import contextlib

import aiohttp
import pytest
from clusters import Servers
from support.harness import TIMEOUT
from traffic import unique

# Their tests wait for the servers' timers, so they start first and run beside the other tests.
EARLY = ("established", "newcomer", "incomplete")

in_use = []


@pytest.fixture(scope="session")
async def new_servers(tmp_path_factory):
    # Servers are killed and restarted, so no connection is kept.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT), connector=connector) as http:

        @contextlib.asynccontextmanager
        async def new_servers(fixture):
            servers = Servers(tmp_path_factory.mktemp(fixture), http)
            in_use.append((fixture, servers))
            try:
                yield servers
            finally:
                in_use.remove((fixture, servers))
                await servers.stop()

        yield new_servers


@pytest.fixture
async def servers(new_servers):
    async with new_servers("servers") as servers:
        yield servers


@pytest.fixture
def name():
    """For subjects and streams that no other test uses."""
    return unique()


@pytest.fixture(autouse=True)
async def close_clients():
    yield
    for _, servers in in_use:
        await servers.close_clients()


@pytest.fixture(scope="session")
async def established(new_servers):
    """Two nats-server clusters with one meta group, and the servers to which a test can add."""
    async with new_servers("established") as servers:
        clusters = servers.cluster("old", "nats", 2), servers.cluster("rest", "nats", 2)
        for cluster in clusters:
            cluster.start(dials=clusters, jetstream=True)
        yield servers, *clusters


@pytest.fixture(scope="session")
async def newcomer(new_servers):
    """A new nats-server cluster, which lists as many servers of Levee as it has itself."""
    async with new_servers("newcomer") as servers:
        clusters = servers.cluster("east", "levee", 2), servers.cluster("west", "nats", 2)
        for cluster in clusters:
            cluster.start(dials=clusters, jetstream=True)
        yield clusters


@pytest.fixture(scope="session")
async def incomplete(new_servers):
    """A cluster whose second server has no `gateway` block, and the cluster that the first dials."""
    async with new_servers("incomplete") as servers:
        east, west = servers.cluster("east", size=2), servers.cluster("west")
        east[1].configure(gateway=None)
        for cluster in (east, west):
            cluster.start(dials=[east, west])
        yield east, west


@pytest.fixture(scope="session", autouse=True)
def start_early(request):
    for fixture in EARLY:
        if any(fixture in item.fixturenames for item in request.session.items):
            request.getfixturevalue(fixture)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        for node in (node for name, used in in_use if name in item.fixturenames for node in used.started):
            report.sections.append((f"{node.name} ({node.cluster.kind})", node.log.read_text()[-3000:]))
    return report
