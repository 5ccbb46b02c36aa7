import itertools
import uuid

import pytest
from support.brokers import Brokers, Mosquitto
from support.harness import STEADY
from support.mqtt_clients import Nats, Paho, Raw


@pytest.fixture
def start(tmp_path):
    with Brokers(tmp_path) as brokers:
        yield brokers.start


@pytest.fixture
def two_sites(tmp_path):
    with Brokers(tmp_path) as brokers:
        yield brokers.start_sites()


@pytest.fixture(scope="session")
def shared(tmp_path_factory):
    """Brokers for the tests that leave them running, each started at its first use."""
    kinds = {
        "levee": {},
        "cluster": {"count": 3, "top": f"levee {{ {STEADY}, balance_leaders: false }}"},
        "mosquitto": {"kind": Mosquitto},
    }
    started = {}
    with Brokers(tmp_path_factory.mktemp("shared")) as brokers:

        def nodes(name):
            if name not in started:
                started[name] = brokers.start(**kinds[name])
            return started[name]

        yield nodes


@pytest.fixture
def node(shared):
    return shared("levee")[0]


@pytest.fixture
def name():
    """A topic level and client id that no other test uses."""
    return uuid.uuid4().hex[:12]


@pytest.fixture
def paho():
    clients = []

    def connect(*arguments, **options):
        clients.append(Paho(*arguments, **options))
        return clients[-1]

    yield connect
    for client in clients:
        client.disconnect()


class Broker:
    """Each client connects to the next node."""

    def __init__(self, nodes, paho):
        self.nodes, self.paho, self.ports = nodes, paho, itertools.cycle(node.mqtt for node in nodes)

    def client(self, *arguments, **options):
        return self.paho(next(self.ports), *arguments, **options)

    def raw(self, *arguments, **options):
        return Raw.connected(next(self.ports), *arguments, **options)

    def propagate(self):
        """Waits until every node knows all subscriptions, which QoS 0 messages need."""
        # A link keeps the order of subscriptions.
        for subscriber, publisher in itertools.permutations(self.nodes, 2):
            subject = uuid.uuid4().hex
            listening, publishing = Nats(subscriber.port, subject), Nats(publisher.port, f"{subject}.unused")
            listening.probe(publishing, subject)


@pytest.fixture(params=["levee", "cluster", pytest.param("mosquitto", marks=pytest.mark.slow)])
def broker(request, shared, paho):
    return Broker(shared(request.param), paho)
