"""The first MQTT client of a cluster connects while a server is down."""

import signal

from support.brokers import until
from support.mqtt_clients import V5


def test_the_streams_get_three_replicas_while_one_of_three_servers_is_down(start, paho):
    nodes = start(3)

    def is_registered():
        meta = nodes[0].get("/jsz")["meta_cluster"]
        return nodes[2].name in [meta.get("leader"), *(peer["name"] for peer in meta.get("replicas", []))]

    until(is_registered)
    nodes[2].kill(signal.SIGTERM)

    client = paho(nodes[0].mqtt, V5)
    client.subscribe("a", 1)
    paho(nodes[1].mqtt, V5).publish("a", "stored", 1)

    assert client.payloads(1) == ["stored"]
    assert len(nodes[0].stream("$MQTT_messages")["cluster"]["replicas"]) == 2
