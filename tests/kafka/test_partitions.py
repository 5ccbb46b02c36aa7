"""Partitioned streams, on servers without a Kafka port."""

import itertools
import json

import pytest
from nats.errors import NoRespondersError
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_nodes import Servers, http

NAME_A_PARTITION, NOT_FOUND = 60110, 10059
# Of each length modulo four, which the hash treats apart.
KEYS = ["a", "bb", "ccc", "dddd", "größe", "東京", *(f"customer-{number}" for number in range(10))]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("partitions")) as servers:
        yield servers.start(3, kafka=None)


@pytest.fixture
def homes(java, name):
    """The streams to which Kafka's Java client would send some keys."""
    return lambda keys, count=3: [f"{name}~{partition}" for partition in java.partitions(keys, count)]


def split(count=3, key="token:2"):
    return {"levee.partitions": str(count), "levee.key": key}


def parts(name, count=3):
    return [f"{name}~{partition}" for partition in range(count)]


def fill(node, name):
    return [node.publish(f"{name}.{key}", key.encode())["stream"] for key in KEYS]


def contents(node, name):
    """The partition of each payload."""
    return {
        node.message(part, seq + 1)[2].decode(): part
        for part in parts(name)
        for seq in range(node.count(part))
    }


def test_every_server_routes_keys_as_java_does(cluster, node, name, homes):
    node.create(name, num_replicas=3, metadata=split(5))

    for server in cluster:
        assert fill(server, name) == homes(KEYS, 5)
    for server, key, home in zip(itertools.cycle(cluster), KEYS[6:], homes(KEYS[6:], 5)):
        ack = json.load(http(server.gateway, f"/v1/subjects/{name}.{key}", b"by HTTP"))
        assert ack["stream"] == home
        page = json.load(http(server.gateway, f"/v1/streams/{home}/messages"))
        assert page["messages"][-1]["subject"] == f"{name}.{key}"


def test_the_sources_of_a_key_have_an_order(node, name, homes):
    node.create(name, metadata=split(key="header:Customer"))
    order = ["Kafka-Key", "Customer", "ce-partitionkey"]

    for index, header in enumerate(order):
        others = dict.fromkeys(order[index + 1 :], "other")
        assert [node.publish(f"{name}.x", b"", others | {header: key})["stream"] for key in KEYS] == homes(
            KEYS
        )
    assert fill(node, name) == homes([f"{name}.{key}" for key in KEYS])


def test_the_logical_name_serves_info_update_purge_and_delete(node, name):
    for _ in range(2):
        assert node.create(name, num_replicas=3, metadata=split())["config"]["name"] == name
    fill(node, name)

    info = node.info(name)
    assert node.names(name) == parts(name)
    assert (info["config"]["subjects"], info["state"]["messages"]) == ([f"{name}.>"], len(KEYS))
    assert info["state"]["bytes"] == sum(node.info(part)["state"]["bytes"] for part in parts(name))

    assert node.api(f"STREAM.PURGE.{name}", filter=f"{name}.a")["purged"] == 1
    node.update(name, max_msgs=1, subjects=[f"{name}.>", f"{name}-more.>"])
    until(lambda: [node.count(part) for part in parts(name)] == [1] * 3)
    assert node.publish(f"{name}-more.a")["stream"] == node.publish(f"{name}.a")["stream"]
    assert node.api(f"STREAM.PURGE.{name}")["purged"] == 3
    assert node.count(name) == 0

    node.api(f"STREAM.DELETE.{name}")
    assert node.names(name) == []
    assert node.refusal(f"STREAM.INFO.{name}")["err_code"] == NOT_FOUND


def test_ids_and_expectations_hold_per_partition(node, name, homes):
    node.create(name, metadata=split())

    for key in dict(zip(homes(KEYS), KEYS, strict=True)).values():
        first = {"Nats-Expected-Last-Sequence": "0"}
        assert not node.publish(f"{name}.{key}", b"", {"Nats-Msg-Id": "1"} | first).get("duplicate")
        assert node.publish(f"{name}.{key}", b"", {"Nats-Msg-Id": "1"})["duplicate"]
        assert "error" in node.request(f"{name}.{key}", b"", first)


def test_gets_and_mirrors_name_a_partition_and_sources_merge_them(node, name):
    node.create(name, metadata=split())
    fill(node, name)
    copy = f"{name}-copy"

    for endpoint, body in [
        (f"STREAM.MSG.GET.{name}", {"seq": 1}),
        (f"STREAM.MSG.DELETE.{name}", {"seq": 1}),
        (f"STREAM.CREATE.{copy}", {"name": copy, "mirror": {"name": name}}),
    ]:
        assert node.refusal(endpoint, **body)["err_code"] == NAME_A_PARTITION, (endpoint, body)

    node.create(copy, sources=[{"name": part} for part in parts(name)])
    until(lambda: node.count(copy) == len(KEYS))


@pytest.mark.parametrize(
    "config",
    [
        {"allow_atomic": True},
        {"allow_batched": True},
        {"allow_msg_counter": True},
        {"allow_msg_schedules": True},
        {"mirror": {"name": "other"}},
        {"sources": [{"name": "other"}]},
        *({"metadata": split(count)} for count in (0, 1025, "many")),
        *({"metadata": split(key=key)} for key in ("token:0", "header:", "body")),
    ],
    ids=str,
)
def test_a_configuration_is_refused_with_its_reason(node, name, config):
    error = node.refusal(f"STREAM.CREATE.{name}", **{"name": name, "metadata": split(), **config})

    assert "partition" in error["description"] or "levee.key" in error["description"]
    assert node.names(name) == []


def test_the_name_and_subjects_are_taken_and_the_count_does_not_shrink(node, name):
    config = node.create(name, metadata=split())["config"]

    node.refusal(f"STREAM.CREATE.{name}", name=name)
    node.refusal(f"STREAM.CREATE.{name}-other", name=f"{name}-other", subjects=[f"{name}.a"])
    for count in (1, 2):
        node.refusal(f"STREAM.UPDATE.{name}", **(config | {"metadata": split(count)}))

    assert node.names(name) == parts(name)


def test_a_plain_stream_gets_partitions_once_nothing_reads_it(node, name, homes):
    grown = node.create(name, num_replicas=3)["config"] | {"metadata": split()}
    node.publish(f"{name}.a", b"before")
    node.api(f"CONSUMER.CREATE.{name}.c", stream_name=name, config={"durable_name": "c"})
    assert "consumer" in node.refusal(f"STREAM.UPDATE.{name}", **grown)["description"]
    node.api(f"CONSUMER.DELETE.{name}.c")
    node.create(f"copy-{name}", sources=[{"name": name}])
    node.refusal(f"STREAM.UPDATE.{name}", **grown)
    node.api(f"STREAM.DELETE.copy-{name}")

    node.api(f"STREAM.UPDATE.{name}", **grown)

    assert node.names(name) == parts(name)
    assert node.message(f"{name}~0", 1)[2] == b"before"
    assert fill(node, name) == homes(KEYS)


def test_an_update_brings_back_a_deleted_partition(node, name, homes):
    config = node.create(name, metadata=split())["config"]
    keys = dict(zip(homes(KEYS), KEYS, strict=True))

    node.api(f"STREAM.DELETE.{name}~0")

    with pytest.raises(NoRespondersError):
        node.publish(f"{name}.{keys[f'{name}~0']}")
    node.publish(f"{name}.{keys[f'{name}~1']}")
    node.api(f"STREAM.UPDATE.{name}", **config)
    assert fill(node, name) == homes(KEYS)


def test_a_create_or_growth_beyond_max_streams_leaves_nothing(servers, name, homes):
    account = "accounts { A { jetstream { max_streams: 3 }, users [{ user: a, password: pw }] } }"
    (node,) = servers.start(kafka=None, top=f"{account}, no_auth_user: a")

    error = node.refusal(f"STREAM.CREATE.{name}", name=name, subjects=[f"{name}.>"], metadata=split(4))

    assert "maximum number of streams" in error["description"]
    assert (node.names(), node.api("INFO")["streams"]) == ([], 0)
    config = node.create(name, metadata=split(2))["config"]
    node.refusal(f"STREAM.UPDATE.{name}", **(config | {"metadata": split(4)}))
    assert node.names() == parts(name, 2)
    assert fill(node, name) == homes(KEYS, 2)


def test_republished_copies_go_to_the_partition_of_their_key(node, name, homes):
    node.create(name, metadata=split())
    node.create(f"in-{name}", republish={"src": f"in-{name}.>", "dest": f"{name}.>"})

    fill(node, f"in-{name}")

    until(lambda: node.count(name) == len(KEYS))
    assert contents(node, name) == dict(zip(KEYS, homes(KEYS), strict=True))


@pytest.mark.parametrize("change", ["count", "rule"])
def test_waiting_copies_that_would_now_go_elsewhere_are_reported(servers, change):
    nodes = servers.start(3, kafka=None)
    copy = nodes[0].create("copy", metadata=split())["config"]
    rule, unconfirmed = {"src": "in.>", "dest": "copy.>"}, {"levee.republish": "unconfirmed"}
    config = nodes[0].create("in", republish=rule, metadata=unconfirmed)["config"]
    source = nodes[0].leader("in", nodes)
    down = next(node for node in nodes if node is not source)
    down.kill()
    fill(source, "in")
    if change == "count":
        grown = json.dumps(copy | {"metadata": split(4)}).encode()
        # The response is an error, because a partition does not answer.
        until(lambda: source.request("$JS.API.STREAM.UPDATE.copy", grown) and source.names("copy~3"))
    else:
        moved = json.dumps(config | {"republish": {"src": "in.>", "dest": "other.>"}}).encode()
        until(lambda: "error" not in source.request("$JS.API.STREAM.UPDATE.in", moved))

    source.kill()
    down.start()
    source.start()

    until(lambda: "or the republish rule, have changed" in source.log.read_text())


def test_dead_letters_go_to_the_partition_of_their_key(node, name, homes):
    jobs = f"jobs-{name}"
    node.create(name, metadata=split(key="header:Customer"))
    node.create(jobs)
    config = {
        "durable_name": "c",
        "ack_policy": "explicit",
        "metadata": {"levee.dead_letter": f"{name}.dead"},
    }
    node.api(f"CONSUMER.CREATE.{jobs}.c", stream_name=jobs, config=config)
    for key in KEYS:
        node.publish(f"{jobs}.new", key.encode(), {"Customer": key})

    async def terminate_all(client):
        consumer = await client.jetstream().pull_subscribe_bind("c", jobs)
        for _ in KEYS:
            await (await consumer.fetch(1, TIMEOUT))[0].term()
        await client.flush()

    node.with_nats(terminate_all)

    until(lambda: node.count(name) == len(KEYS))
    assert contents(node, name) == dict(zip(KEYS, homes(KEYS), strict=True))


def test_a_stream_that_has_grown_survives_a_restart(servers, name, homes):
    (node,) = servers.start(kafka=None)
    node.create(name)
    fill(node, name)
    node.update(name, metadata=split())
    fill(node, name)

    node.restart()

    assert (node.names(), node.count(name)) == (parts(name), 2 * len(KEYS))
    assert fill(node, name) == homes(KEYS)


def test_apply_creates_and_grows_what_export_carries_to_another_server(servers, name, homes):
    (first,), (second,) = servers.start(kafka=None), servers.start(kafka=None)
    for count in (2, 3):
        file = json.dumps({"streams": {name: {"subjects": [f"{name}.>"], "metadata": split(count)}}})
        assert "would be" in first.levee("apply", "-f", "-", "--dry-run", stdin=file)
        first.levee("apply", "-f", "-", "--yes", stdin=file)
        assert first.names() == parts(name, count)
    assert "unchanged" in first.levee("apply", "-f", "-", stdin=file)
    first.api(f"CONSUMER.CREATE.{name}~1.c", stream_name=f"{name}~1", config={"durable_name": "c"})
    first.api(f"CONSUMER.CREATE.{name}.all", stream_name=name, config={"durable_name": "all"})
    first.create("reader", sources=[{"name": name}])

    exported = first.levee("export")
    assert f"{name}~0" not in exported
    second.levee("apply", "-f", "-", "--dry-run", stdin=exported)
    second.levee("apply", "-f", "-", stdin=exported)

    assert second.levee("export") == exported
    assert fill(second, name) == homes(KEYS)
    assert second.api(f"CONSUMER.INFO.{name}~1.c")["num_pending"] == second.count(f"{name}~1")
