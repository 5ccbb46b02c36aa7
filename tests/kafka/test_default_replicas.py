"""The replicas of streams whose requests name no count, and the servers that are drained or removed."""

import json

import pytest
from support.brokers import until
from support.kafka_clients import Kafka
from support.kafka_nodes import Node, Servers, http

ACCOUNTS = """
    no_auth_user: app
    accounts {
      APP { jetstream: enabled, users: [{user: app, password: pw}] }
      SMALL { jetstream: { max_file: 4000 }, users: [{user: small, password: pw}] }
    }"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("replicas")) as servers:
        yield servers.start(3, kafka=None, top=ACCOUNTS)


def declare(node, action, name, user=None, **config):
    """Returns the count of replicas."""
    return node.api(f"STREAM.{action}.{name}", user, name=name, **config)["config"]["num_replicas"]


def copies(node):
    streams = node.api("STREAM.LIST")["streams"]
    return {one["config"]["name"]: 1 + len(one["cluster"].get("replicas") or []) for one in streams}


def put(node, path, spec):
    with http(node.gateway, path, json.dumps(spec).encode(), "PUT", {"Content-Type": "application/json"}):
        return True


def test_what_an_application_with_one_replica_in_mind_declares_succeeds(node, name):
    assert declare(node, "CREATE", name, retention="workqueue") == 3
    assert declare(node, "CREATE", name, retention="workqueue", num_replicas=1) == 3
    assert declare(node, "UPDATE", name, retention="workqueue") == 3
    worker = {"durable_name": "C", "ack_policy": "explicit", "num_replicas": 1}
    for _ in range(2):
        created = node.api(f"CONSUMER.CREATE.{name}.C", stream_name=name, config=worker, action="create")
        assert created["config"]["num_replicas"] == 1
    assert declare(node, "CREATE", f"{name}_async", persist_mode="async") == 1


@pytest.mark.parametrize("count", [1, 3])
def test_a_request_without_a_count_keeps_a_chosen_one(node, name, count):
    assert declare(node, "CREATE", name, num_replicas=count) == count

    assert declare(node, "CREATE", name) == count
    assert declare(node, "UPDATE", name, max_msgs=5) == count


def test_a_stream_gets_what_its_account_has_room_for_and_grows_later(node):
    assert declare(node, "CREATE", "A", "small", max_bytes=1000) == 3
    for name in "BCD":
        assert declare(node, "CREATE", name, "small", max_bytes=1000) == 1
    assert node.refusal("STREAM.CREATE.E", "small", name="E", max_bytes=1000)["err_code"] == 10047

    for name in "ACD":
        node.api(f"STREAM.DELETE.{name}", "small")

    until(lambda: node.api("STREAM.INFO.B", "small")["config"]["num_replicas"] == 3)
    assert declare(node, "UPDATE", "B", "small", max_bytes=4000) == 3


def test_streams_grow_when_a_late_server_joins(tmp_path):
    nodes = [Node(tmp_path, f"late{number}") for number in range(3)]
    for node in nodes:
        node.configure(nodes)
    first, late = nodes[0], nodes[2]
    try:
        for node in nodes[:2]:
            node.start()
        for node in nodes[:2]:
            node.ready()
        Kafka(nodes[:2]).create("payments", partitions=2)
        for bus, spec in {"orders": {}, "single": {"replicas": 1}}.items():
            put(first, f"/v1/buses/{bus}", spec)
            put(first, f"/v1/buses/{bus}/triggers/mail", {"sink": "subject:mail"})
        first.create("chosen", num_replicas=1)

        late.start()

        grown = dict.fromkeys(["payments~0", "payments~1", "BUS_orders", "DEAD_orders"], 3)
        until(lambda: copies(first) == grown | dict.fromkeys(["chosen", "BUS_single", "DEAD_single"], 1))
        put(first, "/v1/buses/single", {"replicas": 3})
        until(lambda: copies(first)["DEAD_single"] == 3)
    finally:
        for node in nodes:
            if node.process:
                node.kill()


def test_a_drained_server_gets_no_stream_and_an_only_copy_is_given_up_only_on_request(servers):
    nodes = servers.start(3, kafka=None)
    nodes[0].create("single")
    holder = nodes[0].leader("single", nodes)
    drained, other = (node for node in nodes if node is not holder)

    other.levee("server", "drain", drained.name, "--yes")
    assert declare(other, "CREATE", "later") == 2
    assert other.levee("status", expect=None).count("online, drained") == 1
    other.levee("server", "drain", drained.name, "--undo")
    until(lambda: "desired" not in (group := other.info("later")["cluster"]) and len(group["replicas"]) == 2)

    holder.kill()
    until(lambda: "offline" in other.levee("server", "remove", holder.name, "--dry-run", expect=None))
    assert "only copy of '$G > single'" in other.refusal("SERVER.REMOVE", peer=holder.name)["description"]
    other.levee("server", "remove", holder.name, "--yes", "--lose-streams", "--no-wait")
