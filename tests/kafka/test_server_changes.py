"""What clients see when a coordinator moves, and when a server crashes, stops or catches up.

`server_changes_on_kafka.py` runs the tests that take `brokers` against Apache Kafka too.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from support.brokers import until
from support.faults import Link, preloading
from support.harness import TIMEOUT
from support.kafka_clients import Kafka, result
from support.kafka_nodes import Node
from test_access import wire_login
from wire import Wire, coordinator, frame, leader

GROUPS = "$KAFKA_groups"
API_VERSIONS = 18
# It has a process of its own, because librdkafka can crash.
LAG_MONITOR = """
import sys
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException
from confluent_kafka.admin import AdminClient
admin = AdminClient({"bootstrap.servers": sys.argv[1], "log_level": 0})
for _ in sys.stdin:
    try:
        found = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("group")], request_timeout=5)
        print(found["group"].result().topic_partitions[0].offset, flush=True)
    except KafkaException as error:
        print(error, flush=True)
"""


class Levee:
    """Three servers, with what an operator does differently than on Kafka."""

    is_kafka = False

    def __init__(self, servers):
        self.nodes = servers.start(
            3,
            top="lame_duck_grace_period: '5m', lame_duck_duration: '6m'",
            levee="catch_up_snapshot_rate: 4MB, catch_up_log_age: '1s'",
        )

    def move_coordinator(self):
        self.nodes[0].api(f"STREAM.LEADER.STEPDOWN.{GROUPS}")

    def begin_orderly_stop(self, node):
        node.process.send_signal(signal.SIGUSR2)

    def restart_throttled(self, node, topic, live):
        """Only snapshots are throttled, so the leader must have purged what the server has missed."""
        until(lambda: "the log is no longer kept" in leader(live, topic).log.read_text())
        node.start()


@pytest.fixture
def brokers(servers):
    return Levee(servers)


def others(nodes, node):
    return [other for other in nodes if other is not node]


def offered(node):
    """The ports in a server's Metadata."""
    return {broker.port for broker in Wire(node).metadata("t").brokers}


def in_sync(node, topic):
    """The ports of the first partition's in-sync replicas."""
    metadata = Wire(node).metadata(topic)
    ids = [one for partition in metadata.topics[0].partitions[:1] for one in partition.isr_nodes]
    return {broker.port for broker in metadata.brokers if broker.node_id in ids}


def ports(nodes):
    return {node.kafka for node in nodes}


def with_offset(nodes):
    """Clients for a cluster in which "group" has the offset 7 in the topic "t"."""
    kafka = Kafka(nodes)
    kafka.create("t")
    until(lambda: Wire(coordinator(nodes)).stable_offset("group", "t") == (0, -1))
    kafka.commit("group", "t", {0: 7})
    return kafka


def test_a_lag_monitor_survives_a_move_of_the_coordinator(brokers):
    command = [sys.executable, "-c", LAG_MONITOR, with_offset(brokers.nodes).bootstrap]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as monitor:

        def offset():
            print(file=monitor.stdin, flush=True)
            return monitor.stdout.readline()

        until(lambda: offset() == "7\n")
        former = coordinator(brokers.nodes)

        brokers.move_coordinator()

        until(lambda: Wire(former).coordinator().port not in (former.kafka, -1))
        if brokers.is_kafka:
            until(lambda: Wire(former).stable_offset("group", "t")[0] == KafkaError.NOT_COORDINATOR)
            assert (offset(), monitor.wait()) == ("", -signal.SIGSEGV)
        else:
            until(lambda: offset() == "7\n")


def test_an_admin_client_keeps_working_at_the_former_coordinator(servers):
    nodes = servers.start(3)
    kafka, former = with_offset(nodes), coordinator(nodes)

    nodes[0].api(f"STREAM.LEADER.STEPDOWN.{GROUPS}")
    until(lambda: Wire(former).coordinator().port not in (former.kafka, -1))

    # A request for offsets waits until the move is complete. Others can get NOT_COORDINATOR during it, as in Kafka.
    assert kafka.committed("group") == {0: 7}
    kafka.commit("group", "t", {0: 8})
    assert kafka.committed("group") == {0: 8}
    assert result(kafka.admin.describe_consumer_groups(["group"])).state.name == "EMPTY"
    result(kafka.admin.delete_consumer_groups(["group"]))
    assert kafka.committed("group") == {}

    for node in others(nodes, former):
        node.kill()
    assert Wire(former).stable_offset("group", "t") is None


def test_a_request_for_offsets_waits_for_the_election_of_a_coordinator(servers):
    nodes = servers.start(3)
    with_offset(nodes)
    gone = coordinator(nodes)
    wire = Wire(others(nodes, gone)[0])

    gone.kill()

    asked = time.monotonic()
    answer = wire.stable_offset("group", "t")
    # On a busy machine, the election can outlast the server's patience.
    assert answer == (0, 7) or (answer is None and time.monotonic() - asked >= 3)


def test_every_server_applies_the_users_permissions_to_offsets(servers):
    users = """
        no_auth_user: admin
        authorization { users [
          { user: admin, password: pw }
          { user: reader, password: pw, permissions { publish: ["$KAFKA.group.group", "$JS.API.CONSUMER.CREATE.t.kafka"] } }
          { user: no-topic, password: pw, permissions { publish { deny: "$JS.API.CONSUMER.CREATE.t.kafka" } } }
          { user: no-group, password: pw, permissions { publish: "$JS.API.>" } }
          { user: responder, password: pw, permissions { allow_responses: true } }
        ] }
    """
    nodes = servers.start(3, top=users)
    with_offset(nodes)
    expected = {
        "reader": (0, 7),
        "no-topic": (KafkaError.TOPIC_AUTHORIZATION_FAILED, -1),
        "no-group": (KafkaError.GROUP_AUTHORIZATION_FAILED, -1),
        "responder": (KafkaError.GROUP_AUTHORIZATION_FAILED, -1),
    }

    for node in nodes:
        until(lambda node=node: Wire(node).coordinator().error_code == 0)
        assert {user: wire_login(node, user).stable_offset("group", "t") for user in expected} == expected


class Worker:
    """Commits a record and an offset in each transaction, with librdkafka's default settings."""

    def __init__(self, kafka, name):
        self.producer, self.commits = kafka.producer(transactional_id=name), 0
        self.stopping = threading.Event()
        with kafka.consumer(name) as consumer:
            self.group = consumer.consumer_group_metadata()

    def repeat(self, call, *arguments):
        while not self.stopping.is_set():
            try:
                return call(*arguments, 1)
            except KafkaException as error:
                if not error.args[0].retriable():
                    raise

    def run(self):
        self.repeat(self.producer.init_transactions)
        while not self.stopping.wait(0.1):
            self.producer.begin_transaction()
            try:
                self.producer.produce("t", "invoice")
                offsets = [TopicPartition("t", 0, self.commits)]
                self.repeat(self.producer.send_offsets_to_transaction, offsets, self.group)
                self.repeat(self.producer.commit_transaction)
                self.commits += 1
            except KafkaException:
                self.repeat(self.producer.abort_transaction)


@contextlib.contextmanager
def running(workers):
    """Does not wait for the workers' end, because one that hangs ignores its timeout."""
    threads = [threading.Thread(target=worker.run, daemon=True) for worker in workers]
    for thread in threads:
        thread.start()
    try:
        yield
        assert all(thread.is_alive() for thread in threads)
    finally:
        for worker in workers:
            worker.stopping.set()


@pytest.mark.parametrize("end", ["crash", pytest.param("orderly stop", marks=pytest.mark.slow)])
def test_transactional_workers_continue_without_their_coordinators_server(brokers, end):
    kafka = with_offset(brokers.nodes)
    workers = [Worker(kafka, f"billing-{number}") for number in range(9)]
    with running(workers):
        until(lambda: all(worker.commits for worker in workers))
        gone = coordinator(brokers.nodes)

        if end == "crash":
            gone.kill()
        else:
            brokers.begin_orderly_stop(gone)

        until(lambda: all(gone.kafka not in offered(node) for node in others(brokers.nodes, gone)))
        before = [worker.commits for worker in workers]

        def continued():
            return sum(worker.commits > count + 1 for worker, count in zip(workers, before, strict=True))

        # On Kafka, the workers whose groups the server has coordinated can hang. They are a third.
        until(lambda: continued() >= (5 if brokers.is_kafka else 9))


def test_only_a_producer_that_withholds_announced_offsets_is_disconnected(servers):
    (node,) = servers.start()
    with_offset([node])
    wires = {name: Wire(node) for name in ("sends", "ends", "uploads", "hangs")}
    producers = {name: wire.init(name) for name, wire in wires.items()}

    assert wires["sends"].announce_offsets("sends", producers["sends"]) == 0
    assert Wire(node).send_offset("sends", producers["sends"], "t", 8) == 0
    assert wires["ends"].announce_offsets("ends", producers["ends"]) == 0
    assert wires["ends"].end("ends", producers["ends"], committed=False) == 0
    assert wires["uploads"].announce_offsets("uploads", producers["uploads"]) == 0
    request = frame(API_VERSIONS, 0)
    wires["uploads"].socket.sendall(request[:5])
    assert wires["hangs"].announce_offsets("hangs", producers["hangs"]) == 0

    assert wires["hangs"].read() == b""
    assert wires["uploads"].exchange(request[5:])
    assert wires["ends"].coordinator().error_code == 0
    assert wires["sends"].end("sends", producers["sends"], committed=True) == 0
    assert Wire(node).end("hangs", producers["hangs"], committed=True) == 0


def test_groups_are_listed_without_an_error_while_a_server_stops_in_order(brokers):
    with_offset(brokers.nodes)
    leaving = coordinator(brokers.nodes)
    staying = others(brokers.nodes, leaving)

    brokers.begin_orderly_stop(leaving)

    until(lambda: all(offered(node) == in_sync(node, "t") == ports(staying) for node in staying))
    until(lambda: all(Wire(node).coordinator().error_code == 0 for node in staying))
    until(lambda: Wire(coordinator(staying)).stable_offset("group", "t") == (0, 7))
    kafka = Kafka(staying)
    listed = kafka.admin.list_consumer_groups(request_timeout=TIMEOUT).result()
    assert ([group.group_id for group in listed.valid], listed.errors) == (["group"], [])
    assert brokers.is_kafka or leaving.running


def test_the_only_server_still_offers_itself_in_lame_duck_mode(servers):
    (node,) = servers.start()
    Kafka([node]).create("t")
    wire = Wire(leader([node], "t"))
    wire.metadata("t")

    node.process.send_signal(signal.SIGUSR2)
    until(lambda: "Entering lame duck mode" in node.log.read_text())

    assert [broker.port for broker in wire.metadata("t").brokers] == [node.kafka]


def test_a_server_in_lame_duck_mode_still_serves_a_partition_that_has_no_other_replica(brokers):
    kafka = with_offset(brokers.nodes)
    kafka.create("alone", replicas=1)
    leaving = leader(brokers.nodes, "alone")
    staying, producer = others(brokers.nodes, leaving), kafka.producer()

    def produce():
        producer.list_topics("alone", TIMEOUT)
        producer.produce("alone", "record")
        assert producer.flush(TIMEOUT) == 0

    produce()
    until(lambda: all(in_sync(node, "t") == ports(brokers.nodes) for node in staying))

    brokers.begin_orderly_stop(leaving)

    until(lambda: all(in_sync(node, "t") == ports(staying) for node in staying))
    assert [offered(node) for node in staying] == [ports(brokers.nodes)] * 2
    produce()
    assert staying[0].count("alone") == 2


@pytest.mark.slow
def test_a_replica_is_in_sync_only_when_it_has_caught_up(brokers):
    Kafka(brokers.nodes).create("t")
    until(lambda: all(in_sync(node, "t") == ports(brokers.nodes) for node in brokers.nodes))
    away = others(brokers.nodes, leader(brokers.nodes, "t"))[0]
    live = others(brokers.nodes, away)
    away.kill()
    until(lambda: all(in_sync(node, "t") == ports(live) for node in live))
    # Levee keeps 32 MiB of log in any case.
    Kafka(live).produce("t", [{"value": os.urandom(100_000)} for _ in range(500)])

    brokers.restart_throttled(away, "t", live)

    until(lambda: all(offered(node) == ports(brokers.nodes) for node in live))
    assert [in_sync(node, "t") for node in live] == [ports(live)] * 2
    until(lambda: all(in_sync(node, "t") == ports(brokers.nodes) for node in brokers.nodes))


@pytest.mark.asyncio
@pytest.mark.slow
async def test_a_distant_server_without_replicas_names_the_coordinator_and_the_leaders(servers):
    nodes = [Node(servers.directory, name) for name in ("n1", "n2", "n3", "far")]
    *near, far = nodes

    def start(some):
        for node in some:
            node.configure(nodes, levee="balance_leaders: false")
            node.start()
            servers.all.append(node)
        for node in some:
            node.ready()

    def check():
        start(near)
        with_offset(near)
        start([far])
        for stream in (GROUPS, "t"):
            near[0].update(stream, description="updated")
        until(lambda: offered(far) == ports(nodes))

        until(lambda: Wire(far).coordinator().port == coordinator(near).kafka)
        until(lambda: Wire(far).topic("t").partitions[0].error_code == 0)
        assert Wire(far).stable_offset("group", "t") == (0, 7)

    async with Link(preloading("faults", servers.directory), far, *near) as link:
        link.delay_seconds = 0.3
        await asyncio.to_thread(check)
