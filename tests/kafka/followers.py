"""Each client as a reader that starts at the beginning of a topic with one partition, and waits at its end.

A follower is a context manager for an iterator of rows: partition, offset, key and value.
"""

import contextlib
import itertools
import subprocess
from collections import defaultdict, deque
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, TopicPartition
from kafka import KafkaConsumer
from kafka import TopicPartition as Partition
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import GO_CLIENTS, row, rows, take


@contextlib.contextmanager
def program(*command):
    limited = ["timeout", str(3 * TIMEOUT), *command]
    with subprocess.Popen(limited, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield (row(line.split()) for line in process.stdout)
        finally:
            process.terminate()


class Followers:
    CLIENTS = ("java", "confluent_kafka", "kafka_python", "kafkajs", "kcat", "sarama", "kafka_go")

    def __init__(self, kafka, java):
        self.kafka, self.driver, self.received = kafka, java, defaultdict(deque)

    @contextlib.contextmanager
    def java(self, topic):
        def has_record():
            for kind, member, *detail in self.driver("events"):
                assert kind != "failed", detail
                if kind == "record":
                    self.received[member].append(row(detail))
            return self.received[topic]

        self.driver("join", topic, topic, **self.kafka.settings, group_id=f"{topic}-java")
        yield (until(has_record).popleft() for _ in itertools.count())

    @contextlib.contextmanager
    def confluent_kafka(self, topic):
        with self.kafka.consumer("follower", auto_offset_reset="error") as consumer:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            yield (rows(take(consumer, 1))[0] for _ in itertools.count())

    @contextlib.contextmanager
    def kafka_python(self, topic):
        settings = {"auto_offset_reset": "earliest", "consumer_timeout_ms": 1000 * TIMEOUT}
        consumer = KafkaConsumer(bootstrap_servers=self.kafka.bootstrap, fetch_max_wait_ms=100, **settings)
        with contextlib.closing(consumer):
            consumer.assign([Partition(topic, 0)])
            yield ((r.partition, r.offset, r.key.decode(), r.value.decode()) for r in consumer)

    def kafkajs(self, topic):
        return program("node", Path(__file__).parent / "javascript/follow.js", self.kafka.bootstrap, topic)

    def kcat(self, topic):
        return program("kcat", "-Cqu", "-b", self.kafka.bootstrap, "-t", topic, "-f", "%p %o %k %s\n")

    def sarama(self, topic):
        return program(GO_CLIENTS, "sarama", self.kafka.bootstrap, topic, "follow")

    def kafka_go(self, topic):
        return program(GO_CLIENTS, "kafka-go", self.kafka.bootstrap, topic, "follow")
