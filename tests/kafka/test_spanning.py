"""Consumers, sources and triggers that name a partitioned stream."""

import asyncio
import json
import os
import signal
from pathlib import Path

import nats
import pytest
from nats.js.api import ConsumerConfig
from support.brokers import until
from support.harness import STEADY, TIMEOUT
from support.kafka_clients import BUILD, jvm
from support.kafka_nodes import http, run
from support.sites import site

NEEDS_ONE_SEQUENCE, NAME_THE_STREAM, NO_CONSUMER, EXISTS = 60118, 60119, 10014, 10148
KEYS = [f"key-{number}" for number in range(20)]
MISSING = "_levee.missing_partitions"


def split(count=3):
    return {"levee.partitions": str(count), "levee.key": "token:2"}


def fill(node, name, rounds=range(2)):
    """Publishes each key once in each round, and returns the payloads."""
    payloads = [f"{key} {number}" for number in rounds for key in KEYS]

    async def publish(client):
        stream = client.jetstream(timeout=TIMEOUT)
        await asyncio.gather(*(stream.publish(f"{name}.{one.split()[0]}", one.encode()) for one in payloads))

    node.with_nats(publish)
    return payloads


def request(stream, consumer="c", **config):
    config = {"durable_name": consumer, "ack_policy": "explicit", **config}
    return {"endpoint": f"CONSUMER.CREATE.{stream}.{consumer}", "stream_name": stream, "config": config}


def info(node, stream, consumer="c"):
    return node.api(f"CONSUMER.INFO.{stream}.{consumer}")


def parts(node, name, count=3):
    """The consumers of each partition."""
    return [node.api(f"CONSUMER.NAMES.{name}~{index}")["consumers"] or [] for index in range(count)]


def drain(node, stream, count, consumer="c", answer=b"+ACK"):
    """The payloads of `count` deliveries, in the order of their arrival."""

    async def fetch(client):
        pulls = await client.jetstream().pull_subscribe_bind(consumer, stream)
        payloads = []
        while len(payloads) < count:
            for message in await pulls.fetch(count - len(payloads), TIMEOUT):
                payloads.append(message.data.decode())
                await client.request(message.reply, answer, TIMEOUT)
        return payloads

    return node.with_nats(fetch)


def is_in_order(payloads):
    by_key = {key: [one for one in payloads if one.split()[0] == key] for key in KEYS}
    return all(ones == sorted(ones) for ones in by_key.values())


@pytest.mark.parametrize(
    "program",
    [
        pytest.param([BUILD / "bin/spanning-go"], id="go"),
        pytest.param(["node", Path(__file__).parent / "javascript/spanning.js"], id="javascript"),
        pytest.param([*jvm("jnats"), "Spanning"], id="java", marks=pytest.mark.slow),
    ],
)
def test_a_client_creates_fetches_consumes_acks_naks_pauses_lists_and_deletes(node, name, program):
    node.create(name, num_replicas=3, metadata=split())
    sent = fill(node, name)

    acked = run(*program, f"nats://127.0.0.1:{node.port}", name, str(len(sent))).splitlines()

    assert sorted(acked) == sorted(sent)


def test_nats_py_does_the_same(node, name):
    node.create(name, num_replicas=3, metadata=split())
    sent = fill(node, name)

    async def work(client):
        stream = client.jetstream(timeout=TIMEOUT)
        pulls = await stream.pull_subscribe(f"{name}.>", "c")
        first = await pulls.fetch(len(sent) // 2, TIMEOUT)
        assert len(first) == len(sent) // 2
        await first[0].nak()
        for message in first[1:]:
            await message.ack_sync(TIMEOUT)

        await stream.pause_consumer(name, "c", "2100-01-01T00:00:00Z")
        with pytest.raises(asyncio.TimeoutError):
            await pulls.fetch(1, 0.2)
        await stream.resume_consumer(name, "c")
        rest = await pulls.fetch(len(sent) // 2 + 1, TIMEOUT)
        for message in rest:
            await message.ack_sync(TIMEOUT)

        assert [one.name for one in await stream.consumers_info(name)] == ["c"]
        await stream.delete_consumer(name, "c")
        assert await stream.consumers_info(name) == []
        with pytest.raises(nats.js.errors.BadRequestError, match="an ordered consumer needs one sequence"):
            await stream.subscribe(f"{name}.>", ordered_consumer=True)
        return [message.data.decode() for message in first[1:] + rest]

    assert sorted(node.with_nats(work)) == sorted(sent)
    assert parts(node, name) == [[]] * 3


def test_the_cli_reads_the_stream(node, name):
    node.create(name, metadata=split())
    sent = fill(node, name)

    server = ["-s", f"nats://127.0.0.1:{node.port}", "--no-context"]
    read = run(os.environ["LEVEE_NATS_CLI"], *server, "sub", "--stream", name, "--all", "--raw", "--count=40")

    assert sorted(read.splitlines()) == sorted(sent)
    assert is_in_order(read.splitlines())


def test_info_has_the_sums_and_a_change_reaches_every_partition(cluster, node, name):
    node.create(name, num_replicas=3, max_consumers=2, metadata=split())
    sent = fill(node, name)
    created = node.api(**request(name))
    drain(node, name, 25)
    drain(node, name, 5, answer=b"+WPI")

    assert (created["stream_name"], created["num_pending"]) == (name, len(sent))
    assert all(key.startswith("_nats.") for key in created["config"]["metadata"])
    for server in cluster:
        sums = info(server, name)
        assert (sums["num_pending"], sums["num_ack_pending"], sums["delivered"]["consumer_seq"]) == (
            10,
            5,
            30,
        )
    assert node.api(f"CONSUMER.RESET.{name}.c")["num_pending"] == 15
    assert node.info(name)["state"]["consumer_count"] == 1

    node.api(**request(name, max_ack_pending=7), action="update")
    assert [info(node, f"{name}~{index}")["config"]["max_ack_pending"] for index in range(3)] == [7] * 3
    assert node.refusal(**request(name), action="create")["err_code"] == EXISTS
    for change in [
        request(f"{name}~1"),
        {"endpoint": f"CONSUMER.DELETE.{name}~0.c"},
        {"endpoint": f"CONSUMER.PAUSE.{name}~2.c"},
    ]:
        assert node.refusal(**change)["err_code"] == NAME_THE_STREAM

    node.api(**request(f"{name}~2", "own"))
    assert node.api(f"CONSUMER.NAMES.{name}")["consumers"] == ["c"]
    assert node.refusal(f"CONSUMER.INFO.{name}.own")["err_code"] == NO_CONSUMER
    assert "maximum consumers" in node.refusal(**request(name, "second"))["description"]
    assert parts(node, name) == [["c"], ["c"], ["c", "own"]]


def test_what_needs_one_sequence_is_refused_with_the_reason(node, name):
    node.create(name, allow_direct=True, metadata=split())
    source = {"name": f"{name}-copy", "sources": [{"name": name, "opt_start_seq": 2}]}

    for what, refused in [
        ("a start sequence", request(name, deliver_policy="by_start_sequence", opt_start_seq=3)),
        ("a start sequence", {"endpoint": f"STREAM.CREATE.{name}-copy", **source}),
        ("the deliver policy last", request(name, deliver_policy="last")),
        ("the ack policy all", request(name, ack_policy="all")),
        ("a priority group", request(name, priority_policy="overflow", priority_groups=["a"])),
        ("a reset to a sequence", {"endpoint": f"CONSUMER.RESET.{name}.c", "seq": 2}),
    ]:
        error = node.refusal(**refused)
        assert (error["err_code"], error["description"].split(" needs")[0]) == (NEEDS_ONE_SEQUENCE, what)
    assert (
        "several partitions"
        in node.refusal(**request(name, metadata={"levee.key": "token:1"}))["description"]
    )
    get = node.with_nats(lambda client: client.request(f"$JS.API.DIRECT.GET.{name}", b'{"seq":1}', TIMEOUT))
    assert "a get needs one sequence" in get.headers["Description"]
    assert parts(node, name) == [[]] * 3


def test_keys_filters_and_dead_letters_work_in_every_partition(node, name):
    node.create(name, metadata=split())
    node.create(f"{name}-dead")
    metadata = {"levee.key": "token:2", "levee.dead_letter": f"{name}-dead.c"}
    node.api(**request(name, metadata=metadata, filter_subjects=[f"{name}.{key}" for key in KEYS[:15]]))
    fill(node, name, range(3))

    assert sorted(drain(node, name, 15, answer=b"+TERM")) == sorted(f"{key} 0" for key in KEYS[:15])
    assert sorted(drain(node, name, 15, answer=b"+WPI")) == sorted(f"{key} 1" for key in KEYS[:15])

    until(lambda: node.count(f"{name}-dead") == 15)
    until(lambda: info(node, name)["num_ack_pending"] == 15)
    assert info(node, name)["num_pending"] == 15


def test_push_consumers_share_a_queue_and_follow_flow_control(node, name):
    node.create(name, metadata=split())

    async def work(client):
        stream, shared, paced = client.jetstream(timeout=TIMEOUT), asyncio.Queue(), asyncio.Queue()
        for _ in range(2):
            await stream.subscribe(f"{name}.>", "workers", shared.put, stream=name)
        config = ConsumerConfig(flow_control=True, idle_heartbeat=0.1)
        await stream.subscribe(f"{name}.>", cb=paced.put, config=config, flow_control=True)
        # More than the first window of each partition.
        for key in KEYS:
            await stream.publish(f"{name}.{key}", bytes(700_000))
        for received in (shared, paced):
            subjects = [(await asyncio.wait_for(received.get(), TIMEOUT)).subject for _ in KEYS]
            assert sorted(subjects) == sorted(f"{name}.{key}" for key in KEYS)
        assert (await stream.consumer_info(name, "workers")).push_bound

    node.with_nats(work)


def test_a_consumer_expires_only_when_all_its_parts_are_inactive(node, name):
    node.create(name, metadata=split())
    fill(node, name)
    second = 10**9
    node.api(**request(name, ack_wait=3600 * second))

    async def take_one(client):
        pulls = await client.jetstream().pull_subscribe_bind("c", f"{name}~1")
        return (await pulls.fetch(1, TIMEOUT))[0]

    # A client that works on a message of one partition uses the consumer.
    held = node.with_nats(take_one)
    node.api(**request(name, ack_wait=3600 * second, inactive_threshold=second))
    later = {"ack_policy": "none", "inactive_threshold": 2 * second}
    node.api(f"CONSUMER.CREATE.{name}", stream_name=name, config=later)
    until(lambda: parts(node, name) == [["c"]] * 3)

    node.with_nats(lambda client: client.request(held.reply, b"+ACK", TIMEOUT))
    until(lambda: parts(node, name) == [[]] * 3)


def test_consumers_of_single_partitions_become_one_and_new_partitions_drop_nothing(node, name):
    node.create(name, num_replicas=3, retention="interest", metadata=split(2))
    for index in range(2):
        node.api(**request(f"{name}~{index}"))
    sent = fill(node, name)
    acked = drain(node, f"{name}~1", 3)
    grown = node.info(name)["config"] | {"metadata": split(8)}

    assert f"create it on {name} first" in node.refusal(f"STREAM.UPDATE.{name}", **grown)["description"]
    assert f"on {name}~0" in node.refusal(**request(name, max_deliver=3))["description"]
    assert node.api(**request(name))["num_pending"] == len(sent) - 3
    node.create(f"{name}-copy", sources=[{"name": name}])
    until(lambda: node.count(f"{name}-copy") == len(sent) - 3)

    async def publish_during_growth(client):
        update = client.request(f"$JS.API.STREAM.UPDATE.{name}", json.dumps(grown).encode(), TIMEOUT)
        growth, stream, payloads = asyncio.create_task(update), client.jetstream(timeout=TIMEOUT), []
        while True:
            is_grown = growth.done()
            batch = [f"{key} late-{len(payloads)}" for key in KEYS]
            await asyncio.gather(*(stream.publish(f"{name}.{one.split()[0]}", one.encode()) for one in batch))
            payloads += batch
            if is_grown:
                return payloads

    sent += node.with_nats(publish_during_growth)

    assert sorted(acked + drain(node, name, len(sent) - 3)) == sorted(sent)
    until(lambda: node.count(f"{name}-copy") == len(sent) - 3)
    copy = node.info(f"{name}-copy")
    assert (copy["config"]["sources"], len(copy["sources"])) == ([{"name": name}], 8)


def test_a_partition_that_is_created_again_gets_the_consumers_of_the_others(node, name):
    node.create(name, retention="interest", metadata=split())
    node.api(**request(name))
    config = node.info(name)["config"]

    for index in (0, 2):
        node.api(f"STREAM.DELETE.{name}~{index}")
        until(lambda: info(node, name)["config"]["metadata"].get(MISSING) == str(index))  # noqa: B023
        node.api(f"STREAM.UPDATE.{name}", **config)
        sent = fill(node, name)

        assert sorted(drain(node, name, len(sent))) == sorted(sent)


def test_a_partition_that_is_added_while_the_first_is_created_again_drops_nothing(servers, name):
    (node,) = servers.start()
    node.create(name, retention="interest", metadata=split(2))
    node.api(**request(name))
    config = node.info(name)["config"]
    node.api(f"STREAM.DELETE.{name}~0")
    grown = config | {"metadata": config["metadata"] | split(5)}

    async def grow_and_publish(client):
        reply = await client.request(f"$JS.API.STREAM.UPDATE.{name}", json.dumps(grown).encode(), TIMEOUT)
        assert "error" not in json.loads(reply.data)
        stream = client.jetstream(timeout=TIMEOUT)
        await asyncio.gather(*(stream.publish(f"{name}.{key}", key.encode()) for key in KEYS))

    node.with_nats(grow_and_publish)

    assert sorted(drain(node, name, len(KEYS))) == sorted(KEYS)


def test_a_trigger_delivers_from_every_partition(cluster, node, name):
    node.create(name, num_replicas=3, metadata=split())
    node.create(f"{name}-out")
    path, json_type = f"/v1/buses/{name}", {"Content-Type": "application/json"}
    for resource, spec in [
        ("", {"stream": name, "subject": f"{name}.{{type}}"}),
        ("/triggers/t", {"sink": f"subject:{name}-out.x"}),
    ]:
        http(node.gateway, path + resource, json.dumps(spec).encode(), "PUT", json_type)

    sent = fill(node, name)
    node.update(name, metadata=split(5))
    sent += fill(node, name, range(2, 4))

    until(lambda: node.count(f"{name}-out") == len(sent))

    def status():
        return json.load(http(cluster[1].gateway, f"{path}/triggers/t"))["status"]

    until(lambda: status().items() >= {"state": "running", "lag": 0}.items())
    http(node.gateway, f"{path}/triggers/t", method="DELETE")
    assert parts(node, name, 5) == [[]] * 5


@pytest.mark.slow
def test_a_partition_without_a_leader_stops_no_worker_and_catches_up_later(servers, name):
    nodes = servers.start(3, levee=STEADY)
    nodes[0].create(name, metadata=split())
    first, second = (nodes[0].leader(f"{name}~{index}", nodes) for index in range(2))
    assert first is not second
    for consumer in ("c", "gone"):
        first.api(**request(name, consumer))
    sent = fill(first, name)
    available = len(sent) - first.count(f"{name}~1")

    second.kill()
    repeated = first.api(**request(name))
    first.api(f"CONSUMER.DELETE.{name}.gone")

    assert (repeated["num_pending"], repeated["config"]["metadata"][MISSING]) == (available, "1")
    assert first.refusal(f"CONSUMER.INFO.{name}.gone")["err_code"] == NO_CONSUMER
    refusal = first.refusal(**request(name, "new"))
    assert refusal["code"] == 503 and refusal["description"].endswith(f"offline partitions: {name}~1")
    acked = drain(first, name, available)

    # The deletion is incomplete when its leader stops too.
    first.kill(signal.SIGTERM)
    for node in (first, second):
        node.start()
    for node in (first, second):
        node.ready()
    until(lambda: parts(first, name) == [["c"]] * 3)
    assert sorted(acked + drain(second, name, len(sent) - available)) == sorted(sent)


@pytest.mark.slow
def test_a_consumer_and_a_source_come_through_a_backup_and_a_promotion(servers, backup, name):
    east, west = servers.start_sites()
    east.create(name, metadata=split())
    east.create(f"{name}-copy", sources=[{"name": name}])
    east.api(**request(name))
    sent = fill(east, name)
    acked = drain(east, name, 15)
    until(lambda: east.count(f"{name}-copy") == len(sent))
    backup(east, "create")
    site(west, "protect", "--from", "east", "--all", "--keep-clients", "--yes")
    site(west, "switchover", "--from", "east", "--all", "--keep-clients", "--yes")
    (restored,) = servers.start()
    backup(restored, "restore")

    for node in (west, restored):
        node.update(name, metadata=node.info(name)["config"]["metadata"] | split(4))
        later = fill(node, name, range(2, 3))

        assert sorted(acked + drain(node, name, len(sent + later) - 15)) == sorted(sent + later)
        until(lambda: node.count(f"{name}-copy") == len(sent + later))  # noqa: B023
