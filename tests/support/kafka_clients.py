"""Blocking calls on confluent-kafka, the Java client and kcat."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_nodes import run

BUILD = Path(os.environ.get("LEVEE_BUILD_DIR", Path.home() / ".cache/levee"))
GO_CLIENTS = BUILD / "bin/kafka-go-clients"


def dotted(settings):
    """Kafka's names for keyword arguments: `group_id` is `group.id`."""
    return {name.replace("_", "."): value for name, value in settings.items()}


def properties(settings):
    return [f"{name}={value}" for name, value in dotted(settings).items()]


def result(futures):
    """That of an admin call for one thing."""
    (future,) = futures.values()
    return future.result(TIMEOUT)


@contextlib.contextmanager
def refused(error):
    with pytest.raises(KafkaException) as raised:
        yield
    assert raised.value.args[0].code() == getattr(KafkaError, error), raised.value


def pairs(count, first=0):
    """Keys that repeat, and values that are distinct and compress."""
    return [(f"key-{number % 61}", f"{number:020}") for number in range(first, first + count)]


def rows(records):
    return sorted((r.partition(), r.offset(), r.key().decode(), r.value().decode()) for r in records)


def values(records):
    return [record.value() for record in records]


def take(consumer, count):
    records = []

    def has_all():
        for record in consumer.consume(count - len(records), 0.05):
            if record.error():
                raise KafkaException(record.error())
            records.append(record)
        return len(records) == count

    until(has_all)
    return records


def offsets_of(consumer, partitions):
    """The commits of a consumer's group. librdkafka does not repeat this request if the coordinator has moved or is new."""

    def answered():
        try:
            return consumer.committed(partitions, TIMEOUT)
        except KafkaException as error:
            if error.args[0].code() not in (KafkaError.NOT_COORDINATOR, KafkaError.COORDINATOR_NOT_AVAILABLE):
                raise
            return None

    return until(answered)


class Kafka:
    """confluent-kafka's clients for some servers."""

    def __init__(self, nodes, **settings):
        self.bootstrap = ",".join(f"127.0.0.1:{node.kafka}" for node in nodes)
        self.settings = {"bootstrap_servers": self.bootstrap, "reconnect_backoff_max_ms": 500, **settings}
        # It may outlive its servers, and would log each attempt to reconnect.
        self.admin = AdminClient(dotted(self.settings) | {"log_level": 2})

    def create(self, topic, partitions=1, replicas=-1, **config):
        config = {name: str(value) for name, value in dotted(config).items()}
        result(self.admin.create_topics([NewTopic(topic, partitions, replicas, config=config)]))

    def topics(self):
        return self.admin.list_topics(timeout=TIMEOUT).topics

    def config(self, topic):
        entries = result(self.admin.describe_configs([ConfigResource("topic", topic)]))
        return {name: entry.value for name, entry in entries.items()}

    def alter(self, topic, **config):
        """None resets a config."""
        entries = [
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType["SET" if value else "DELETE"])
            for name, value in dotted(config).items()
        ]
        result(
            self.admin.incremental_alter_configs(
                [ConfigResource("topic", topic, incremental_configs=entries)]
            )
        )

    def offset(self, topic, spec):
        return result(self.admin.list_offsets({TopicPartition(topic, 0): spec})).offset

    def commits(self, group):
        found = result(self.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))
        return found.topic_partitions

    def committed(self, group):
        """The offsets by partition, of a group with one topic."""
        return {entry.partition: entry.offset for entry in self.commits(group)}

    def commit(self, group, topic, offsets):
        entries = [TopicPartition(topic, *entry) for entry in offsets.items()]
        done = result(self.admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(group, entries)]))
        for entry in done.topic_partitions:
            if entry.error:
                raise KafkaException(entry.error)

    def producer(self, **settings):
        return Producer(dotted(self.settings | {"partitioner": "murmur2_random"} | settings))

    def produce(self, topic, records, **settings):
        """Takes pairs of key and value, or the arguments of `Producer.produce`. Returns the delivery reports."""
        producer, reports = self.producer(**settings), []
        # Otherwise librdkafka may look the topic up only after a second.
        producer.list_topics(topic, TIMEOUT)
        for record in records:
            arguments = record if isinstance(record, dict) else {"key": record[0], "value": record[1]}
            producer.produce(topic, on_delivery=lambda _, report: reports.append(report), **arguments)
        assert producer.flush(TIMEOUT) == 0
        for report in reports:
            if report.error():
                raise KafkaException(report.error())
        return reports

    def consumer(self, group, **settings):
        defaults = {"auto_offset_reset": "earliest", "enable_auto_commit": False, "fetch_wait_max_ms": 20}
        config = {**self.settings, **defaults, "group_id": group, "check_crcs": True, **settings}
        return contextlib.closing(Consumer(dotted(config)))

    def consume(self, group, topic, count, **settings):
        """Joins a group, takes records, commits and leaves."""
        with self.consumer(group, **settings) as consumer:
            consumer.subscribe([topic])
            records = take(consumer, count)
            assert not any(entry.error for entry in consumer.commit(asynchronous=False))
            return records

    def read(self, topic, offset=OFFSET_BEGINNING, group="reader"):
        """All records up to the end of each partition, without joining the group."""
        with self.consumer(group, enable_partition_eof=True, auto_offset_reset="error") as consumer:
            found = consumer.list_topics(topic, TIMEOUT).topics[topic]
            if found.error:
                raise KafkaException(found.error)
            records, unfinished = [], set(found.partitions)
            consumer.assign([TopicPartition(topic, partition, offset) for partition in unfinished])

            def is_at_the_end():
                for record in consumer.consume(100_000, 0.02):
                    if not record.error():
                        records.append(record)
                    elif record.error().code() == KafkaError._PARTITION_EOF:
                        unfinished.discard(record.partition())
                    else:
                        raise KafkaException(record.error())
                return not unfinished

            until(is_at_the_end)
            return records

    def kcat(self, *arguments, **options):
        settings = properties(self.settings | {"fetch_wait_max_ms": 20})
        return run("kcat", *(f"-X{setting}" for setting in settings), *arguments, **options)


def jvm(profile):
    """The command of a JVM that starts quickly, with the jars that deploy/lib/kafka-clients has installed."""
    root = BUILD / f"kafka-{profile}"
    options = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dfile.encoding=UTF-8"]
    return [
        "java",
        *options,
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-cp",
        f"{root}/classes:{root}/*",
    ]


class JavaError(Exception):
    pass


class Java:
    """Sends commands to java/Driver.java."""

    def __init__(self):
        command = [*jvm("clients"), "Driver"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __call__(self, *words, **settings):
        print(*words, *properties(settings), sep="\t", file=self.process.stdin, flush=True)
        response = []
        while (line := self.process.stdout.readline()) != "ok\n":
            if not line or line.startswith("error "):
                raise JavaError(line)
            response.append(line.rstrip("\n").split("\t"))
        return response

    def send(self, topic, records):
        """Returns when the records are in the producer's buffer."""
        self("send", topic, *(word for record in records for word in record))

    def acks(self):
        return [(int(partition), int(offset)) for partition, offset in self("acks")]

    def partitions(self, keys, count):
        return [int(partition) for (partition,) in self("partitions", count, *keys)]

    def read(self, kafka, topic, **settings):
        return sorted(map(row, self("read", topic, bootstrap_servers=kafka.bootstrap, **settings)))


def row(words):
    partition, offset, key, value = words
    return int(partition), int(offset), key, value


class JavaGroups:
    """A group of Java consumers for each protocol. No partition may ever have two owners in a group."""

    PROTOCOLS = ("classic", "consumer")

    def __init__(self, java, kafka, topic):
        self.java, self.kafka, self.topic, self.revocations = java, kafka, topic, 0
        self.names = [f"{topic}-{protocol}" for protocol in self.PROTOCOLS]
        self.owners, self.records = {name: {} for name in self.names}, {name: [] for name in self.names}

    def join(self, member):
        for group, protocol in zip(self.names, self.PROTOCOLS, strict=True):
            settings = {"group_id": group, "group_protocol": protocol, "auto_commit_interval_ms": 300}
            if protocol == "classic":
                settings["heartbeat_interval_ms"] = 300
            self.java("join", f"{group}/{member}", self.topic, **self.kafka.settings, **settings)

    def leave(self, member):
        for group in self.names:
            self.java("leave", f"{group}/{member}")

    def follow(self):
        for kind, name, *detail in self.java("events"):
            group, member = name.split("/")
            if kind == "record":
                self.records[group].append(row(detail))
            elif kind == "assigned":
                assert self.owners[group].setdefault(detail[0], member) == member, (name, detail)
            elif kind == "revoked":
                del self.owners[group][detail[0]]
                self.revocations += 1
            else:
                pytest.fail(f"{name} {kind}: {detail}")

    def have_owners(self, members):
        """`members` has a member's letter for each of its partitions."""
        self.follow()
        return all(sorted(owners.values()) == list(members) for owners in self.owners.values())

    def committed(self, group):
        # librdkafka's admin client can keep waiting for a coordinator that was killed.
        with self.kafka.consumer(group) as consumer:
            partitions = consumer.list_topics(self.topic, TIMEOUT).topics[self.topic].partitions
            found = offsets_of(consumer, [TopicPartition(self.topic, index) for index in partitions])
        return sum(max(entry.offset, 0) for entry in found)

    def have_committed(self, count):
        done = all(self.committed(group) == count for group in self.names)
        self.follow()
        return done and all(len(set(records)) == count for records in self.records.values())
