"""What `levee status` says of sizes, Kafka topics, exhausted messages and removed servers."""

import json
import re

from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_nodes import Node


def streams(node: Node) -> dict[str, dict]:
    return {one["name"]: one for one in json.loads(node.levee("status", "--json", expect=None))["streams"]}


def fail_all(node: Node, stream: str, consumer: str, count: int) -> None:
    """Has a new consumer use up its only delivery of each message."""

    async def fail(client) -> None:
        pulls, failed = await client.jetstream().pull_subscribe_bind(consumer, stream), 0
        while failed < count:
            for message in await pulls.fetch(1, TIMEOUT):
                await message.nak()
                failed += 1
        await client.flush()

    node.with_nats(fail)


def add_consumer(node: Node, stream: str, name: str) -> None:
    config = {"durable_name": name, "ack_policy": "explicit", "max_deliver": 1}
    node.api(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)


def test_only_the_list_of_streams_has_sizes_and_kafka_topics(servers):
    (node,) = servers.start()
    node.create("orders", metadata={"levee.partitions": "2"})
    for key in "abcd":
        node.publish(f"orders.{key}", b"x" * 1000)
    size = node.info("orders")["state"]["bytes"]

    listed = node.levee("status", "--streams")

    assert re.search(rf"orders +working .* 4 +{size / 1024:.2f} KiB\n", listed), listed
    assert "KAFKA TOPIC" in listed and "orders" not in node.levee("status")
    orders = streams(node)["orders"]
    assert orders["bytes"] == sum(one["bytes"] for one in orders["partitions"]) == size


def test_exhausted_messages_are_counted_once_and_only_while_a_queue_keeps_them(servers):
    def counts() -> dict[str, int]:
        return {name: stream["exhausted_messages"] for name, stream in streams(node).items()}

    (node,) = servers.start()
    node.create("jobs", retention="workqueue", metadata={"levee.partitions": "2"})
    node.create("news", retention="interest")
    node.create("log")
    consumers = [("jobs", "a"), ("news", "a"), ("news", "b"), ("log", "a")]
    for stream, name in consumers:
        add_consumer(node, stream, name)
    for stream in ("jobs", "news", "log"):
        for key in "abcd":
            node.publish(f"{stream}.{key}")
    assert "exhausted" not in node.levee("status")

    for stream, name in consumers:
        fail_all(node, stream, name, 4)

    until(lambda: counts() == {"jobs": 4, "news": 4, "log": 0})
    node.api("STREAM.MSG.DELETE.news", seq=2)
    status = node.levee("status")
    assert re.search(r"EXHAUSTED\n\$G +jobs +4\n\$G +news +3\n\n", status), status
    node.restart()
    until(lambda: counts() == {"jobs": 4, "news": 3, "log": 0})
    node.api("STREAM.PURGE.jobs")
    assert counts() == {"jobs": 0, "news": 3, "log": 0}


def test_a_removed_server_is_neither_an_id_nor_offline(servers):
    nodes = servers.start(3)
    nodes[0].create("alone")
    lost = nodes[0].leader("alone", nodes)
    nodes[0].create("shared", num_replicas=3)
    survivor, other = (node for node in nodes if node is not lost)

    def check(*names: str) -> None:
        until(lambda: streams(survivor)["alone"]["problems"] == ["all its servers were removed"])
        status = survivor.levee("status", "--streams", expect=3)
        assert not re.search(r"[0-9a-f]{16}|offline", status), status
        assert re.search(r"alone +down +- +\(removed\)", status), status
        assert f"{len(names)} of {len(names)} server" in status, status

    lost.kill()
    until(lambda: streams(survivor)["shared"]["leader"] not in (None, lost.name))
    remove = ("server", "remove", lost.name, "--lose-streams", "--yes")
    until(lambda: "Removed" in survivor.levee(*remove, expect=None))
    check(survivor.name, other.name)

    other.kill()
    until(lambda: "has recovered" in survivor.levee("recover", "--yes", expect=None))
    check(survivor.name)
