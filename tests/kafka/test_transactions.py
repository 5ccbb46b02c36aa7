"""Transactions of real producers. librdkafka speaks the first protocol (KIP-98), and the Java client the second (KIP-890)."""

import contextlib
import itertools
import re

import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import JavaError, Kafka, jvm, pairs, rows, values
from support.kafka_nodes import run
from support.mqtt_clients import V5, Nats, Paho
from wire import Wire, coordinator, leader

FAILURES = (JavaError, KafkaException)
PATIENT = {"transaction_timeout_ms": 600_000}


class Librdkafka:
    def __init__(self, kafka, _java, name, **settings):
        settings = PATIENT | settings
        self.kafka, self.producer = kafka, kafka.producer(transactional_id=name, **settings)
        self.topics = set()
        self.producer.init_transactions(TIMEOUT)

    def begin(self):
        self.producer.begin_transaction()

    def send(self, topic, records):
        errors = []
        # This saves librdkafka's delay before a first lookup. It must not be repeated, since it can choose a killed server.
        if topic not in self.topics:
            self.producer.list_topics(topic, TIMEOUT)
            self.topics.add(topic)
        for key, value in records:
            self.producer.produce(topic, value, key, on_delivery=lambda error, _: errors.append(error))
        assert self.producer.flush(TIMEOUT) == 0
        for error in filter(None, errors):
            raise KafkaException(error)

    def send_offset(self, group, topic, offset):
        with self.kafka.consumer(group) as consumer:
            metadata = consumer.consumer_group_metadata()
        self.producer.send_offsets_to_transaction([TopicPartition(topic, 0, offset)], metadata, TIMEOUT)

    def commit(self):
        self.producer.commit_transaction(TIMEOUT)

    def abort(self):
        self.producer.abort_transaction(TIMEOUT)


class Java:
    def __init__(self, kafka, java, name, **settings):
        self.java = java
        java("producer", **kafka.settings, transactional_id=name, **(PATIENT | settings))
        java("transact")

    def begin(self):
        self.java("begin")

    def send(self, topic, records):
        self.java.send(topic, records)
        self.java.acks()

    def send_offset(self, group, topic, offset):
        self.java("offset", group, topic, offset)

    def commit(self):
        self.java("commit")

    def abort(self):
        self.java("abort")


@pytest.fixture(params=[Librdkafka, Java])
def producer(request, kafka, java, name):
    """Makes a producer with the test's transactional id."""
    return lambda **settings: request.param(kafka, java, name, **settings)


def opened(producer, topic, records):
    producer.begin()
    producer.send(topic, records)
    return producer


def contents(found):
    return sorted(row[2:] for row in found)


def check_committed(kafka, topic, records):
    assert contents(rows(kafka.read(topic))) == sorted(records)


def test_readers_get_committed_records_of_all_partitions_and_no_others(kafka, java, name, producer):
    other = f"{name}-other"
    kafka.create(name, 3)
    kafka.create(other, cleanup_policy="compact")
    first, aborted, last, plain = pairs(30), pairs(30, 30), pairs(30, 60), pairs(30, 90)

    writer = opened(producer(), name, first)
    writer.send(other, first)
    kafka.produce(name, plain)

    assert kafka.read(name) == kafka.read(other) == []
    assert java.read(kafka, name, isolation_level="read_committed") == []
    assert contents(java.read(kafka, name, isolation_level="read_uncommitted")) == sorted(first + plain)

    writer.commit()
    opened(writer, name, aborted).abort()
    opened(writer, name, last).commit()
    # This leaves a gap at the end of each partition, which readers must get past.
    opened(writer, name, aborted).abort()

    check_committed(kafka, name, first + plain + last)
    check_committed(kafka, other, first)
    assert java.read(kafka, name, isolation_level="read_committed") == rows(kafka.read(name))


def test_a_new_producer_fences_the_old_one_and_aborts_its_transaction(kafka, name, producer):
    kafka.create(name, 2)
    old = opened(producer(), name, pairs(10))

    new = opened(Librdkafka(kafka, None, name), name, pairs(10, 10))

    with pytest.raises(FAILURES, match=r"(?i)fenced"):
        old.commit()
    new.commit()
    check_committed(kafka, name, pairs(10, 10))


def test_a_transaction_is_aborted_at_its_timeout_which_has_a_maximum(kafka, name, producer):
    kafka.create(name)
    with pytest.raises(FAILURES, match=r"(?i)timeout is larger than the maximum"):
        producer(transaction_timeout_ms=2**31 - 1)
    late = producer(transaction_timeout_ms=2000)

    # On a busy machine, the timeout can precede the ack.
    with contextlib.suppress(*FAILURES):
        opened(late, name, [("k", "late")])
    kafka.produce(name, [("k", "behind")])

    until(lambda: kafka.read(name))
    with pytest.raises(FAILURES):
        late.commit()
    assert values(kafka.read(name)) == [b"behind"]


def test_offsets_are_unstable_until_their_transaction_ends(cluster, kafka, name, producer):
    def stable():
        return Wire(coordinator(cluster)).stable_offset(name, name)

    kafka.create(name)
    kafka.commit(name, name, {0: 1})
    writer = producer()

    for end, expected in ((writer.abort, 1), (writer.commit, 5)):
        writer.begin()
        writer.send_offset(name, name, 5)
        assert stable()[0] == KafkaError.UNSTABLE_OFFSET_COMMIT
        assert kafka.committed(name) == {0: 1}

        end()

        until(lambda: stable()[0] == 0)
        assert stable() == (0, expected)


def test_nats_and_mqtt_readers_get_a_record_after_its_commit_or_never(node, kafka, java, name):
    kafka.create(name)
    node.consumer(name, "c")
    node.create(f"{name}-mirror", subjects=[], mirror={"name": name})
    node.create(f"{name}-source", sources=[{"name": name}])
    core, device = Nats(node.port, f"kafka.{name}"), Paho(node.mqtt, V5)
    device.subscribe(f"kafka/{name}")
    until(lambda: kafka.produce(name, [("k", "probe")]) and not device.messages.empty())
    kafka.produce(name, [("k", "before")])
    for take in (lambda: core.next()[3], lambda: device.payloads(1)[0], lambda: pulled(node, name, 1)[0]):
        while take() != "before":
            pass
    before = node.count(name)

    writer = opened(Java(kafka, java, name), name, [("k", "aborted")])
    kafka.produce(name, [("k", "plain")])

    pull = (f"$JS.API.CONSUMER.MSG.NEXT.{name}.c", b'{"no_wait": true}', TIMEOUT)
    assert node.with_nats(lambda client: client.request(*pull)).headers["Status"] == "404"
    node.refusal(f"STREAM.MSG.GET.{name}", seq=before + 1)

    writer.abort()
    opened(writer, name, [("k", "committed")]).commit()

    assert pulled(node, name, 2) == ["plain", "committed"]
    assert [core.next()[3] for _ in range(2)] == device.payloads(2) == ["plain", "committed"]
    for copy in (f"{name}-mirror", f"{name}-source"):
        node.consumer(copy, "c")
        assert pulled(node, copy, before + 2)[before:] == ["plain", "committed"]
    device.disconnect()


def pulled(node, stream, count):
    return [message.data.decode() for message in node.pull(stream, "c", count)]


def test_a_stream_whose_rules_would_act_before_the_commit_refuses_with_the_reason(node, kafka, java, name):
    writer = Java(kafka, java, name)
    rules = {
        "work-queue": {"retention": "workqueue"},
        "interest": {"retention": "interest"},
        "max_msgs_per_subject": {"max_msgs_per_subject": 1},
        "republish": {"republish": {"src": ">", "dest": "copies.>"}},
    }
    for index, (reason, config) in enumerate(rules.items()):
        stream = f"{name}-{index}"
        node.create(stream, subjects=[stream], **config)

        with pytest.raises(JavaError, match=reason):
            opened(writer, stream, [("k", "refused")])

        writer.abort()
        assert node.info(stream)["state"]["last_seq"] == 0

    kafka.create(name)
    opened(writer, name, pairs(1)).commit()
    check_committed(kafka, name, pairs(1))


@pytest.mark.slow
def test_kafkas_tool_lists_describes_and_aborts_transactions(kafka, java, name):
    def tool(arguments):
        main = "org.apache.kafka.tools.TransactionsCommand"
        return run(*jvm("clients"), main, "--bootstrap-server", kafka.bootstrap, *arguments.split())

    stuck = f"{name}-stuck"
    kafka.create(name)
    first = opened(Librdkafka(kafka, java, stuck), name, [("k", "first")])
    second = opened(Java(kafka, java, name), name, [("k", "second")])
    kafka.produce(name, [("k", "behind")])

    (producer_id,) = re.findall(rf"^{name}\s+\d+\s+(\d+)\s+Ongoing", tool("list"), re.MULTILINE)
    assert re.search(rf"Ongoing\s+600000\s.*\s{name}-0", tool(f"describe --transactional-id {name}"))
    producers = tool(f"describe-producers --topic {name} --partition 0")
    assert re.search(rf"^{producer_id}\s.*\s1\s*$", producers, re.MULTILINE), producers

    tool(f"abort --topic {name} --partition 0 --start-offset 0")
    tool(f"forceTerminateTransaction --transactionalId {name}")

    assert values(until(lambda: kafka.read(name))) == [b"behind"]
    for writer in (first, second):
        with pytest.raises(FAILURES):
            writer.commit()


def test_open_transactions_survive_kills_of_a_leader_the_coordinator_and_all_servers(servers, java, name):
    cluster = servers.start(3)
    kafka, committed = Kafka(cluster), []
    kafka.create(name, 3)
    writers = [kind(kafka, java, kind.__name__) for kind in (Librdkafka, Java)]
    batches = (pairs(20, 20 * number) for number in itertools.count())

    def end_after_kills(victims, offset, aborting=None):
        sent = [next(batches) for _ in writers]
        for writer, records in zip(writers, sent, strict=True):
            opened(writer, name, records)
        # librdkafka 2.16 hangs in this call once its cached group coordinator has left the metadata.
        writers[1].send_offset(name, name, offset)

        for node in victims:
            node.kill()
        if victims is cluster:
            start(cluster)

        for writer, records in zip(writers, sent, strict=True):
            writer.send(name, more := next(batches))
            if type(writer) is aborting:
                writer.abort()
            else:
                writer.commit()
                committed.extend(records + more)
        check_committed(kafka, name, committed)
        expected = offset - 1 if aborting is Java else offset
        until(lambda: Wire(coordinator(cluster)).stable_offset(name, name) == (0, expected))
        start([node for node in cluster if not node.running])

    end_after_kills([leader(cluster, name)], 1, aborting=Librdkafka)
    end_after_kills([coordinator(cluster)], 2, aborting=Java)
    end_after_kills(cluster, 3)


def start(nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        node.ready()


def test_a_deleted_topic_holds_up_no_transaction_and_a_lost_transaction_no_reader(servers, java, name):
    (node,) = servers.start()
    kafka, deleted = Kafka([node]), f"{name}-deleted"
    kafka.create(name, 2)
    kafka.create(deleted)
    writer = opened(Java(kafka, java, name), name, pairs(10))
    writer.send(deleted, pairs(1))

    node.api(f"STREAM.DELETE.{deleted}")
    writer.commit()

    check_committed(kafka, name, pairs(10))

    opened(writer, name, pairs(10, 10))
    kafka.produce(name, pairs(10, 20))
    node.api("STREAM.DELETE.$KAFKA_groups")

    # A Kafka consumer would create that stream again, and so start a coordinator.
    until(lambda: node.count(name) == 20)
    assert node.names("$KAFKA") == []
    with pytest.raises(JavaError):
        writer.commit()
    check_committed(kafka, name, pairs(10) + pairs(10, 20))


def test_transactions_end_in_an_account_that_is_full(servers, name):
    def account(size):
        return f"accounts {{ A {{ jetstream {{ max_file: {size} }}, users [{{ user: a, password: pw }}] }} }}, no_auth_user: a"

    (node,) = servers.start(top=account("10MB"))
    kafka = Kafka([node])
    kafka.create(name)
    committed = opened(Librdkafka(kafka, None, name), name, [("k", "x" * 100_000)])
    committed.send_offset(name, name, 1)
    aborted = opened(Librdkafka(kafka, None, f"{name}-aborted"), name, [("k", "y" * 100_000)])
    node.reload(top=account("150KB"))
    until(lambda: "error" in node.request(f"kafka.{name}"))

    committed.commit()
    aborted.abort()

    assert Wire(node).stable_offset(name, name) == (0, 1)
    until(lambda: "error" not in node.request(f"kafka.{name}"))
    assert [value for value in values(kafka.read(name)) if value] == [b"x" * 100_000]
