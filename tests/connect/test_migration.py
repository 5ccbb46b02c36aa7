"""`levee migrate` from Kafka, and the way back. `old` has the clients of Kafka, and `new` those of Levee."""

import json
import signal
import subprocess
import time
from types import SimpleNamespace

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import NewPartitions
from support.brokers import leader, until
from support.harness import LEVEE, TIMEOUT
from support.kafka_clients import Kafka, offsets_of, pairs, result, take, values
from support.kafka_nodes import Servers
from support.services import PASSWORD, unique


class Command:
    """A running `levee` command."""

    def __init__(self, directory, nodes, *arguments):
        self.output, self.seen = directory / unique("output"), 0
        servers = ",".join(f"nats://127.0.0.1:{node.port}" for node in nodes)
        with self.output.open("w") as output:
            self.process = subprocess.Popen([LEVEE, *arguments, "-s", servers, "--no-context"], stdout=output)

    def reports(self, state):
        """The next report, which must have this state."""
        until(lambda: self.process.poll() is not None or self.output.read_text().count("\n") > self.seen)
        line = self.output.read_text().splitlines()[self.seen]
        self.seen += 1
        assert json.loads(line)["state"] == state, line
        return json.loads(line)

    def ends(self, status=0):
        """The last report."""
        assert self.process.wait(TIMEOUT) == status, self.output.read_text()
        assert PASSWORD not in self.output.read_text()
        return json.loads(self.output.read_text().splitlines()[-1])

    def error(self, status=1):
        return self.ends(status)["error"]

    def cut_over(self, state="cut_over"):
        self.process.send_signal(signal.SIGUSR1)
        return self.reports(state)

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("target")) as servers:
        yield servers.start()[0]


@pytest.fixture
def three(tmp_path):
    with Servers(tmp_path) as servers:
        yield servers.start(3)


@pytest.fixture(scope="module")
def old(kafka):
    return Kafka([SimpleNamespace(kafka=kafka.port)])


@pytest.fixture(scope="module")
def new(node):
    return Kafka([node])


@pytest.fixture
def levee(tmp_path, node):
    commands = []

    def levee(*arguments, nodes=(node,)):
        commands.append(Command(tmp_path, nodes, *arguments))
        return commands[-1]

    yield levee
    for command in commands:
        command.kill()


@pytest.fixture
def migrate(kafka, levee):
    def migrate(topic, *flags, source=kafka.plain, idle="100ms", **options):
        common = ["--from", f"kafka://{source}", "--topic", topic, "--idle", idle, "--json", "--yes"]
        return levee("migrate", *common, *flags, **options)

    return migrate


@pytest.fixture
def create(kafka, old):
    def create(*arguments, **config):
        name = kafka.topic(*arguments, **config)
        until(lambda: name in old.topics())
        return name

    return create


@pytest.fixture
def topic(create, old):
    name = create()
    old.produce(name, pairs(5))
    return name


def contents(side, topic):
    records = side.read(topic)
    return sorted(
        (r.partition(), r.offset(), r.key(), r.value(), r.headers(), r.timestamp()) for r in records
    )


def offsets(records):
    return [record.offset() for record in records]


def commit(side, group, topic, offset, partition=0, metadata=""):
    with side.consumer(group) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, partition, offset, metadata)], asynchronous=False)


def committed(side, group, topic, partition=0):
    """Asks through a consumer, because librdkafka's admin client crashes on Kafka's NOT_COORDINATOR."""
    with side.consumer(group) as consumer:
        (found,) = offsets_of(consumer, [TopicPartition(topic, partition)])
    return found.offset, found.metadata or None


def transaction(old, topic, *records):
    """A producer whose open transaction has these records."""
    producer = old.producer(transactional_id=unique("transaction"))
    producer.list_topics(topic, TIMEOUT)
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    for record in records:
        producer.produce(topic, record)
    assert producer.flush(TIMEOUT) == 0
    return producer


def test_records_are_equal_at_equal_offsets(create, old, new, node, migrate):
    topic = create(4, unique("shop.paid"), retention_ms=-1)
    headers = [("a", b"1"), ("a", b"\xff\r\n"), ("null", None), ("", b""), ("é :", b" x "), ("ce_id", b"a b")]
    reserved = {"Nats-Msg-Id": "same", "Nats-Subject": "elsewhere", "Kafka-Key": "k", "Nats-Rollup": "all"}
    records = [
        {"key": None, "value": None},
        {"key": b"", "value": b"", "timestamp": 1},
        {"key": bytes(range(256)), "value": bytes(range(256)) * 40, "headers": headers},
        {"key": "base64:AA==", "value": "v", "headers": reserved, "timestamp": 1_700_000_000_123},
    ]
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        old.produce(topic, [r | {"partition": p} for r in records for p in range(3)], compression_type=codec)
    for partition, start in ((1, 6), (2, 20)):
        result(old.admin.delete_records([TopicPartition(topic, partition, start)]))

    plan = migrate(topic, "--dry-run").reports("planned")
    assert [row["name"] for row in plan["streams"]] == [
        f"{topic.replace('.', ':')}~{index}" for index in range(4)
    ]
    assert node.names("shop") == []
    report = migrate(topic, "--cutover").ends()

    assert [row["verified"] for row in report["streams"]] == [20, 14, 0, 0]
    assert contents(new, topic) == contents(old, topic)
    with new.consumer("reader") as consumer:
        bounds = [consumer.get_watermark_offsets(TopicPartition(topic, p), TIMEOUT) for p in range(4)]
    assert bounds == [(0, 20), (6, 20), (20, 20), (0, 0)]
    added = new.produce(topic, [{"value": "next", "partition": p} for p in range(4)])
    assert {r.partition(): r.offset() for r in added} == {0: 20, 1: 20, 2: 20, 3: 0}


def test_groups_continue_with_a_new_and_with_a_running_coordinator(create, old, new, migrate):
    groups = {protocol: unique("billing.eu ") for protocol in ("classic", "consumer")}
    first, second = create(2), create(2)
    for topic in (first, second):
        old.produce(topic, [{"value": "v", "partition": 1}] * 5)
        for protocol, group in groups.items():
            with old.consumer(group, group_protocol=protocol) as consumer:
                consumer.subscribe([topic])
                take(consumer, 3)
                consumer.commit(offsets=[TopicPartition(topic, 1, 3, "naïve")], asynchronous=False)

        report = migrate(topic, "--cutover").ends()

        assert [row["source"]["consumers"] for row in report["streams"]] == [0, 2]
        for protocol, group in groups.items():
            assert committed(new, group, topic, 1) == (3, "naïve")
            assert offsets(new.consume(group, topic, 2, group_protocol=protocol)) == [3, 4]
    assert [committed(new, group, first, 1) for group in groups.values()] == [(5, None)] * 2


def test_transactions_leave_gaps_and_an_open_one_prevents_the_cut_over(create, old, new, migrate):
    topic, group = create(), unique("group")
    transaction(old, topic, "aborted", "aborted").abort_transaction(TIMEOUT)
    transaction(old, topic, "a", "b").commit_transaction(TIMEOUT)
    commit(old, group, topic, 1)
    producer = transaction(old, topic, "open")

    assert "a transaction is open" in migrate(topic, "--cutover", "--wait", "1s").error()
    producer.abort_transaction(TIMEOUT)
    migrate(topic, "--cutover").ends()

    assert contents(new, topic) == contents(old, topic)
    assert values(new.consume(group, topic, 2, auto_offset_reset="error")) == [b"a", b"b"]
    assert offsets(new.produce(topic, pairs(1))) == [8]


def test_configs(create, old, new, node, migrate):
    config = {"retention.ms": "3600000", "max.message.bytes": "3000000", "delete.retention.ms": "5000"}
    config |= {"message.timestamp.type": "LogAppendTime", "message.timestamp.before.max.ms": "60000"}
    config |= {"min.insync.replicas": "2", "max.compaction.lag.ms": "7200000"}
    topic, large = create(**config, retention_bytes=1 << 30), b"x" * (2 << 20)
    (stored,) = old.produce(topic, [{"value": large, "timestamp": 1}], message_max_bytes=4 << 20)

    warnings = str(migrate(topic, "--cutover").ends()["warnings"])

    assert "retention.bytes" in warnings and "max_payload" in warnings
    config |= {"retention.bytes": "-1", "min.compaction.lag.ms": "600000"}
    assert new.config(topic).items() >= config.items()
    assert node.info(topic)["config"]["max_age"] == 3600 * 10**9
    assert [(r.value() == large, r.timestamp()[1]) for r in new.read(topic)] == [
        (True, stored.timestamp()[1])
    ]


@pytest.mark.slow
def test_compaction_is_followed_and_continues(create, old, new, migrate):
    topic = create(cleanup_policy="compact", segment_ms=60_000, min_cleanable_dirty_ratio=0)
    records = [("a", "1"), ("b. *", "1"), ("c", "1"), ("a", "2"), ("c", None)]
    old.produce(topic, [{"key": key, "value": value, "timestamp": 1} for key, value in records])
    migrate(topic, "--once").ends()
    # Its timestamp closes the segment.
    old.produce(topic, [("d", "1")])
    until(lambda: offsets(old.read(topic)) == [1, 3, 4, 5])
    commit(old, topic, topic, 0)

    migrate(topic, "--cutover").ends()

    assert contents(new, topic) == contents(old, topic)
    assert offsets(new.consume(topic, topic, 4, auto_offset_reset="error")) == [1, 3, 4, 5]
    new.alter(topic, min_compaction_lag_ms="1")
    new.produce(topic, [("b. *", "2")])
    until(lambda: offsets(new.read(topic)) == [3, 4, 5, 6])


def test_it_follows_until_the_signal(topic, old, new, node, migrate):
    command = migrate(topic)
    command.reports("in_sync")
    assert new.topics()[topic].partitions[0].leader == -1

    old.produce(topic, pairs(5, 5))
    result(old.admin.delete_records([TopicPartition(topic, 0, 2)]))
    until(lambda: node.count(topic) == 8)
    commit(old, topic, topic, 7)
    command.cut_over()

    command.ends()
    assert contents(new, topic) == contents(old, topic)
    assert committed(new, topic, topic) == (7, None)


def test_a_topic_that_is_written_is_not_cut_over(topic, old, new, migrate):
    command = migrate(topic, "--cutover", "--wait", "1s", idle="1s")
    producer = old.producer()
    producer.list_topics(topic, TIMEOUT)

    until(lambda: producer.produce(topic, "more") or command.process.poll() is not None)

    producer.flush(TIMEOUT)
    assert "receiving new records" in command.error()
    assert new.topics()[topic].partitions[0].leader == -1


@pytest.mark.slow
def test_the_command_and_a_server_are_killed(create, old, three, migrate):
    topic, new = create(2), Kafka(three)
    stream = f"{topic}~0"
    old.produce(topic, pairs(10_000), enable_idempotence=True)
    commit(old, topic, topic, 77)

    command = migrate(topic, "--replicas", "3", nodes=three)
    until(lambda: stream in three[0].names() and three[0].count(stream))
    command.kill()
    old.produce(topic, pairs(10_000, 10_000))
    victim = leader(three, stream)
    copied = victim.count(stream)
    command = migrate(topic, "--replicas", "3", nodes=three)
    until(lambda: victim.count(stream) > copied)
    victim.kill()
    command.reports("in_sync")
    victim.restart()
    report = command.cut_over()

    assert sum(row["verified"] for row in report["streams"]) == 20_000
    assert contents(new, topic) == contents(old, topic)
    assert committed(new, topic, topic) == (77, None)


def test_a_run_after_the_cut_over_changes_nothing(topic, old, new, migrate):
    commit(old, topic, topic, 2)
    migrate(topic, "--cutover").ends()
    new.produce(topic, pairs(3, 5))
    new.commit(topic, topic, {0: 7})
    before = contents(new, topic)

    assert migrate(topic, "--cutover").ends()["state"] == "cut_over"
    old.produce(topic, pairs(2))
    for mode in ("--cutover", "--once"):
        assert "has 2 more" in migrate(topic, mode).error()

    assert contents(new, topic) == before
    assert committed(new, topic, topic) == (7, None)


@pytest.mark.slow
def test_a_recreated_or_grown_topic_needs_a_new_copy(topic, kafka, old, new, node, migrate):
    command = migrate(topic, "--wait", "1s")
    command.reports("in_sync")
    kafka.recreate(topic)
    old.produce(topic, pairs(8, 100))

    command.cut_over("cutover_refused")
    assert migrate(topic, "--cutover").ends(1)["streams"][0]["state"] == "conflict"
    assert node.count(topic) == 5
    command.kill()
    result(old.admin.create_partitions([NewPartitions(topic, 2)]))
    until(lambda: len(old.topics()[topic].partitions) == 2)
    assert "another number of partitions" in migrate(topic, "--cutover").error()

    node.api(f"STREAM.DELETE.{topic}")
    migrate(topic, "--cutover").ends()
    assert contents(new, topic) == contents(old, topic)


@pytest.mark.parametrize(("in_kafka", "in_levee"), [(1, 1), (1, 2), (2, 1), (3, 2)])
def test_a_name_conflict_changes_nothing(create, new, node, migrate, in_kafka, in_levee):
    taken, free = create(in_kafka), create()
    new.create(taken, in_levee)
    before = node.names()

    assert "nothing was changed" in migrate(taken, "--topic", free, "--cutover").error()

    assert node.names() == before


def test_sasl_and_tls(topic, kafka, certificates, migrate):
    login = ["--from-user", "ann", "--from-password", PASSWORD]
    for source, flags in (
        (kafka.sasl, login),
        (kafka.sasl, [*login, "--from-property", "sasl.mechanism=SCRAM-SHA-512"]),
        (kafka.mutual, ["--from-tlscert", certificates.cert, "--from-tlskey", certificates.key]),
    ):
        report = migrate(topic, "--once", "--from-tlsca", certificates.ca, *flags, source=source).ends()
        assert report["streams"][0]["verified"] == 5


def test_bad_flags(topic, kafka, node, levee, migrate):
    assert 'no topic "missing"' in migrate(topic, "--once", "--topic", "missing").error()
    assert "nothing was changed" in migrate(topic, "--once", "--replicas", "3").error()
    for flags, error in {
        "--from-token t": "does not apply to Kafka",
        "--from-property bare": "NAME=VALUE",
        f"--from-property no.such={PASSWORD}": "no.such",
        "--from-property isolation.level=read_uncommitted": "isolation.level",
        "--from-tlsca missing.pem": "ssl.ca.location",
    }.items():
        assert error in migrate(topic, "--once", *flags.split()).error(2)
    assert "no broker" in migrate(topic, source="").error(2)
    assert "--from-user" in migrate(topic, source=f"ann:{PASSWORD}@{kafka.plain}").error(2)
    assert "kafka://" in levee("migrate", "--json", "--from", kafka.plain, "--topic", topic).error(2)
    assert topic not in node.names()


def test_the_way_back(create, old, new, levee, migrate, tmp_path):
    topic, ends, file = create(2, "way.back"), [3, 1], tmp_path / "sinks.yaml"
    old.produce(topic, [{"value": "old", "partition": p} for p, end in enumerate(ends) for _ in range(end)])
    migrate(topic, "--cutover").ends()
    records = [{"key": "k", "value": "new", "headers": {"a": "1"}}, {"key": b"\xff"}, {"value": "no key"}]
    new.produce(topic, [record | {"partition": p} for record in records for p in range(2)])

    sinks = {}
    for p, end in enumerate(ends):
        own = {"stream": f"way:back~{p}", "start_sequence": end + 1, "partition": p}
        sinks[f"back-{p}"] = {"kafka_sink": {"brokers": [old.bootstrap], "topic": topic, **own}}
    file.write_text(json.dumps({"connectors": sinks}))
    command = levee("connect", "-c", file)

    until(lambda: command.process.poll() is not None or len(old.read(topic)) >= 10)
    for returned, original in zip(contents(old, topic), contents(new, topic), strict=True):
        assert (returned[:4], returned[5]) == (original[:4], original[5])
        assert set(returned[4] or []) >= set(original[4] or [])


@pytest.mark.slow
def test_a_source_whose_coordinator_keeps_moving_is_surveyed(three, migrate):
    source, name = Kafka(three), unique("moving")
    source.create(name)
    for number in range(3):
        source.commit(f"group{number}", name, {0: 0})
    command = migrate(name, "--replicas", "1", source=source.bootstrap)
    command.reports("in_sync")

    for _ in range(5):
        leader(three, "$KAFKA_groups")
        three[0].request("$JS.API.STREAM.LEADER.STEPDOWN.$KAFKA_groups")
        # Long enough for a survey, which first asks the former coordinator.
        time.sleep(0.3)

    assert command.cut_over()["streams"][0]["target"]["consumers"] == 3
