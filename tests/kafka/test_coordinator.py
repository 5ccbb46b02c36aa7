"""Groups and transactions while a partition is unreachable or storage is full, and who may change their state."""

import contextlib
import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka import KafkaError, TopicPartition
from support.brokers import until
from support.faults import preloading
from support.harness import freeze
from support.kafka_clients import Kafka, take, values
from support.kafka_nodes import Servers
from test_access import wire_login
from test_transactions import Librdkafka, opened
from wire import Wire, coordinator, leader

GROUPS = "$KAFKA_groups"
LONG = "x" * 70
BY_NAME = f'"$KAFKA.group.{LONG}", "$KAFKA.transaction.{LONG}"'
USERS = f"""
    no_auth_user: admin
    authorization {{ users [
      {{ user: admin, password: pw }}
      {{ user: guest, password: pw, permissions {{ publish {{ deny: "$JS.API.STREAM.UPDATE.*" }} }} }}
      {{ user: allowed-name, password: pw, permissions {{ publish: [{BY_NAME}, "$JS.API.>"] }} }}
      {{ user: denied-name, password: pw, permissions {{ publish {{ deny: [{BY_NAME}] }} }} }}
    ] }}
"""


@pytest.fixture(scope="module")
def node(shared):
    return coordinator(shared.start(top=USERS))


@pytest.fixture
def kafka(node):
    return Kafka([node])


def begin(nodes, name, topic, **options):
    """Opens a transaction with one record, and returns its producer."""
    producer = until(lambda: Wire(coordinator(nodes)).init(name, **options))
    until(lambda: Wire(leader(nodes, topic)).write(name, topic, producer) == 0)
    return producer


@pytest.mark.parametrize("user", ["allowed-name", "denied-name"])
def test_a_permission_holds_for_a_long_name(node, user):
    wire, is_allowed = wire_login(node, user), user.startswith("allowed")

    assert (wire.init(LONG) is not None) == is_allowed
    assert wire.stable_offset(LONG, "t")[0] == (0 if is_allowed else KafkaError.GROUP_AUTHORIZATION_FAILED)


def test_only_an_administrators_import_of_offsets_may_publish_to_the_stream_of_groups(node, kafka, name):
    kafka.create(name)
    kafka.commit(name, name, {0: 1})
    producer, offset = begin([node], name, name), f"$KAFKA.offset.{name}.{name}.0"
    node.create(f"{name}-relay", subjects=[name], republish={"src": name, "dest": offset})

    node.request(name)
    for user, subject in [
        ("guest", offset),
        ("admin", f"$KAFKA.offset.~transactions.{name}"),
        ("admin", f"$KAFKA.offset.~epochs.{name}"),
        ("admin", f"$KAFKA.group.{name}"),
    ]:
        assert "only the coordinator" in node.request(subject, user=user)["error"]["description"]

    assert Wire(node).end(name, producer, committed=True) == 0
    assert kafka.committed(name) == {0: 1}
    node.publish(offset)
    assert kafka.committed(name) == {}


def test_a_publish_from_another_account_erases_no_offset(servers):
    accounts = """
        no_auth_user: bob
        accounts {
          A { users [{ user: ann, password: pw }], exports [{ stream: "$KAFKA.>" }] }
          B { jetstream: enabled, users [{ user: bob, password: pw }]
              imports [{ stream: { account: A, subject: "$KAFKA.>" } }] }
        }
    """
    (node,) = servers.start(top=accounts)
    kafka = Kafka([coordinator([node])])
    kafka.create("t", 2)
    kafka.commit("g", "t", {0: 1, 1: 1})

    async def erase(client):
        await client.publish("$KAFKA.offset.g.t.0")
        await client.flush()

    node.with_nats(erase, "ann")
    node.publish("$KAFKA.offset.g.t.1")

    assert kafka.committed("g") == {0: 1}


def test_no_setting_lets_other_messages_into_the_stream_of_groups(node):
    transform = {"src": "$KAFKA.offset.a.>", "dest": "$KAFKA.offset.~transactions.>"}
    config = node.info(GROUPS)["config"]

    for setting in ({"sources": [{"name": "any"}]}, {"subject_transform": transform}):
        assert (
            "only the coordinator"
            in node.refusal(f"STREAM.UPDATE.{GROUPS}", **config | setting)["description"]
        )


def test_produce_checks_order_fencing_and_the_transactional_id_as_kafka_does(node, kafka, name):
    kafka.create(name)
    wire = Wire(leader([node], name))
    producer = wire.init(name)

    assert wire.write(name, name, producer, 1) == KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert [wire.write(name, name, producer, sequence) for sequence in (0, 1)] == [0, 0]
    until(lambda: wire.init(name))
    assert wire.write(None, name, producer, 2) == KafkaError.INVALID_PRODUCER_EPOCH
    assert wire.write("", name, (-1, -1), -1) == 0


def test_transactions_end_when_the_stream_of_groups_is_full(servers):
    (node,) = servers.start()
    Kafka([node]).create("t")
    aborted, committed = (
        begin([node], "aborted", "t"),
        opened(Librdkafka(Kafka([node]), None, "committed"), "t", [("k", "v")]),
    )
    committed.send_offset("g", "t", 1)
    node.update(GROUPS, max_bytes=node.info(GROUPS)["state"]["bytes"])
    assert Wire(node).init("another") is None

    until(lambda: Wire(node).end("aborted", aborted, committed=False) == 0)
    committed.commit()

    assert values(Kafka([node]).read("t")) == [b"v"]
    assert Wire(node).stable_offset("g", "t") == (0, 1)


@contextlib.contextmanager
def small_disk(path):
    mount = ["mount", "-t", "tmpfs", "-o", "size=400m", "levee-tests", path]
    if subprocess.run(mount, check=False).returncode != 0:
        pytest.skip("a file system can not be mounted; run as root, with the right to mount")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.slow
def test_transactions_end_on_a_disk_that_messages_have_filled(tmp_path):
    with small_disk(tmp_path) as disk, Servers(disk) as servers:
        (node,) = servers.start()
        Kafka([node]).create("t")
        node.create("bulk")
        producers = {name: begin([node], name, "t") for name in ("aborted", "committed")}
        with (disk / "filler").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk).free // 2)
        until(lambda: "error" in node.request("bulk.x", os.urandom(1_000_000)), timeout=120)
        # What the server reclaims must not make room again.
        (disk / "more").write_bytes(bytes(4 << 20))
        until(lambda: "error" in node.request("bulk.x"))

        for name, producer in producers.items():
            assert Wire(node).end(name, producer, committed=name == "committed") == 0

        assert values(Kafka([node]).read("t")) == [b"written"]
        assert "error" in node.request("bulk.x")


@pytest.mark.parametrize("replicas", [3, pytest.param(1, marks=pytest.mark.slow)])
def test_a_commit_succeeds_at_its_first_attempt_while_a_partitions_leader_hangs(servers, replicas):
    cluster = servers.start(3)
    kafka, deciding = Kafka(cluster), coordinator(cluster)
    for topic in "abcdef":
        kafka.create(topic, 1, replicas)
        if (hung := leader(cluster, topic)) is not deciding:
            break
    producer = begin(cluster, "job", topic)

    freeze(hung)
    assert Wire(deciding).end("job", producer, committed=True) == 0
    hung.process.send_signal(signal.SIGCONT)

    assert values(until(lambda: kafka.read(topic))) == [b"written"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("offline", "case"), [(0, "member"), (1, "member"), (1, "assigned"), (1, "restored")]
)
def test_a_group_resumes_and_commits_in_the_other_partitions_while_one_is_offline(
    servers, backup, offline, case
):
    cluster = servers.start(3)
    kafka = Kafka(cluster)
    kafka.create("logs", 3, 1)
    kafka.produce("logs", [{"value": value, "partition": at} for at in range(3) for value in ("old", "new")])
    if case == "restored":
        backup(cluster[0], "create")
        backup(cluster[0], "restore", "--stream", "logs", "--overwrite", "--yes")
    kafka.commit("g", "logs", dict.fromkeys(range(3), 1))
    homes = [leader(cluster, "logs", partition) for partition in range(3)]
    live = [node for node in cluster if node is not homes[offline]]
    reachable = [partition for partition in range(3) if homes[partition] in live]
    # After the restart, no server remembers the position of the offline partition.
    for node in cluster:
        node.kill()
    for node in live:
        node.start()

    with Kafka(live).consumer("g") as member:
        if case == "assigned":
            member.assign([TopicPartition("logs", partition) for partition in range(3)])
        else:
            member.subscribe(["logs"])

        assert reachable and values(take(member, len(reachable))) == [b"new"] * len(reachable)
        offsets = [TopicPartition("logs", partition, 2) for partition in reachable]
        assert not any(entry.error for entry in member.commit(offsets=offsets, asynchronous=False))
        homes[offline].start()
        assert values(take(member, 1)) == [b"new"]


def test_a_coordinator_that_another_client_is_creating_is_named_only_when_it_answers(servers):
    (node,) = servers.start()
    slow_disk = servers.directory / "slow"
    node.launcher = [*preloading("faults", servers.directory), f"SLOW_DISK_FLAG={slow_disk}"]
    node.restart()
    Kafka([node]).create("orders")
    slow_disk.write_text("200")

    with ThreadPoolExecutor() as clients:
        clients.submit(Wire(node).coordinator)
        until(lambda: GROUPS in node.names())

        assert Wire(coordinator([node])).stable_offset("group", "orders") == (0, -1)
