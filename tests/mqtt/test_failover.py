"""Three servers, of which one fails."""

import itertools
import signal
import threading

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.packettypes import PacketTypes
from support.brokers import leader, until
from support.harness import TIMEOUT, freeze
from support.mqtt_clients import V3, V5, Nats, Raw, properties

MESSAGES = 800


class Roaming:
    """A paho client with a persistent session, which moves to the next server when its connection ends."""

    def __init__(self, nodes, id, version):
        self.received, self.completed, self.sessions, self.subscribed = [], [], [], threading.Event()
        clean = {"clean_session": False} if version == V3 else {}
        self.client = client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, id, protocol=version, **clean)
        client.on_message = lambda _c, _u, message: self.received.append(int(message.payload))
        client.on_publish = lambda _c, _u, id, *_: self.completed.append(id)
        client.on_connect = self.on_connect
        client.on_subscribe = lambda *_: self.subscribed.set()
        self.ports, self.options, self.is_stopped = [node.mqtt for node in nodes], {}, False
        if version == V5:
            expiry = properties(PacketTypes.CONNECT, SessionExpiryInterval=600)
            self.options = {"clean_start": False, "properties": expiry}
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        until(lambda: self.sessions)

    def on_connect(self, _client, _userdata, flags, code, _properties):
        if not code.is_failure:
            self.sessions.append(flags.session_present)

    def run(self):
        while not self.is_stopped:
            try:
                self.client.connect("127.0.0.1", self.ports[0], **self.options)
                while not self.is_stopped and self.client.loop(0.02) == mqtt.MQTT_ERR_SUCCESS:
                    pass
            except OSError:
                pass
            self.ports.append(self.ports.pop(0))

    def stop(self):
        self.is_stopped = True
        self.thread.join()


@pytest.mark.parametrize(
    ("version", "stream"),
    [pytest.param(V3, "$MQTT_messages", marks=pytest.mark.slow), (V5, "$MQTT_sessions")],
)
def test_qos_2_is_delivered_exactly_once_through_a_leader_kill(start, version, stream):
    nodes = start(3)
    Raw.connected(nodes[0].mqtt, "creates the streams")
    victim = leader(nodes, stream)
    others = [node for node in nodes if node is not victim]
    # Of each kind, one client loses its server and one only loses the leader.
    routes = {"moves": [victim, *others], "stays": others}
    subscribers = [Roaming(route, f"subscriber-{name}", version) for name, route in routes.items()]
    publishers = [Roaming(route, f"publisher-{name}", version) for name, route in routes.items()]
    try:
        for subscriber in subscribers:
            subscriber.client.subscribe("numbers", 2)
            assert subscriber.subscribed.wait(TIMEOUT)
        for number in range(MESSAGES):
            publishers[number % 2].client.publish("numbers", str(number), 2)

        until(lambda: all(len(subscriber.received) > 100 for subscriber in subscribers))
        victim.kill()

        assert len(subscribers[0].received) < MESSAGES
        until(lambda: sum(len(publisher.completed) for publisher in publishers) == MESSAGES)
        publishers[1].client.publish("numbers", str(MESSAGES), 2)
        until(lambda: all(MESSAGES in subscriber.received for subscriber in subscribers))
        for subscriber in subscribers:
            assert sorted(subscriber.received) == list(range(MESSAGES + 1))
        assert subscribers[0].sessions[:2] == publishers[0].sessions[:2] == [False, True]
        # The acknowledged messages are removed.
        until(lambda: others[0].stream("$MQTT_messages")["state"]["messages"] == 0)
    finally:
        for client in subscribers + publishers:
            client.stop()


def test_a_lost_server_has_its_wills_published_and_no_puback_comes_without_a_quorum(start, paho):
    nodes = start(3)
    watcher = paho(nodes[0].mqtt, V5)
    watcher.subscribe("will", 1)
    paho(nodes[1].mqtt, V3, prepare=lambda client: client.will_set("will", "server lost", 1))

    nodes[1].kill()

    assert watcher.payloads(1) == ["server lost"]
    publisher = Raw.connected(nodes[0].mqtt, "publisher")
    nodes[2].kill()
    publisher.publish("will", b"not committed", 1)
    assert publisher.read() is None


@pytest.mark.slow
def test_a_session_keeps_20000_filters_when_its_server_dies_while_it_subscribes(start, paho):
    nodes = start(3)
    hub = paho(nodes[0].mqtt, V5, "hub", expiry=600)
    filters = [f"home/device {number}/#" for number in range(20_000)]
    assert hub.subscribe_all(filters[:-10], 1) == [1] * 19_990
    assert [hub.subscribe(filter, 1) for filter in [*filters[-10:], "one/more"]] == [1] * 10 + [0x97]
    hub.unsubscribe(filters[7])
    assert hub.subscribe("last", 1) == 1

    nodes[0].kill()

    until(lambda: leader(nodes[::-1], "$MQTT_messages") is not nodes[0])
    publisher = until(lambda: (client := paho(nodes[1].mqtt, V5)).code == 0 and client)
    wanted = ["home/device 0", "home/device 19999/state", "last"]
    for topic in ["home/device 7/state", "home/other", *wanted]:
        publisher.publish(topic, topic)
    resumed = until(lambda: (client := paho(nodes[2].mqtt, V5, "hub", expiry=600)).code == 0 and client)
    assert (resumed.session_present, resumed.payloads(3)) == (True, wanted)


def test_a_connection_on_a_frozen_server_loses_its_session(start, paho):
    nodes = start(3)
    Raw.connected(nodes[0].mqtt, "creates the streams")
    frozen, other = [node for node in nodes if node is not leader(nodes, "$MQTT_sessions")]
    old = paho(frozen.mqtt, V5, "device", expiry=600)
    old.subscribe("a", 1)

    freeze(frozen)
    new = until(lambda: (client := paho(other.mqtt, V5, "device", expiry=600)).code == 0 and client)
    frozen.process.send_signal(signal.SIGCONT)

    assert old.closed.get(timeout=TIMEOUT) == 0x8E
    new.publish("a", "x")
    assert (new.session_present, new.payloads(1)) == (True, ["x"])


def test_a_server_that_was_paused_passes_on_what_its_devices_have_sent(start, paho, name):
    paused, other, _ = start(3)
    listener, device = Nats(other.port, name), paho(paused.mqtt, V5)
    listener.probe(Nats(paused.port, f"{name}.unused"), name)
    # The first message creates the streams.
    device.publish(f"{name}/unused", "")

    freeze(paused)
    for number in range(20):
        device.client.publish(name, f"reading {number}", number % 2)
    until(lambda: len(other.get("/routez")["routes"]) == 1)
    paused.process.send_signal(signal.SIGCONT)

    payloads = (listener.next()[3] for _ in itertools.count())
    assert list(itertools.islice(filter(None, payloads), 20)) == [f"reading {number}" for number in range(20)]
