"""A Streams application and a Flink job count words exactly, while they, a leader and the coordinator are killed.

They take too long for CI. Run them with `deploy/test --kafka-tools` or `--all`.
"""

import contextlib
import itertools
import subprocess
from collections import Counter, defaultdict

import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import jvm, properties
from wire import Wire, coordinator, leader

PARTITIONS = 3


@pytest.fixture
def cluster(servers):
    return servers.start(3)


class Count:
    """Feeds lines to an application, and follows its output, which must have each word's counts from 1 without a gap."""

    def __init__(self, cluster, kafka, name, reader):
        self.cluster, self.reader, self.process = cluster, reader, None
        self.lines, self.output = f"{name}-lines", f"{name}-output"
        self.sent, self.received, self.numbers = Counter(), Counter(), itertools.count()
        kafka.create(self.lines, 2)
        kafka.create(self.output, PARTITIONS)
        self.producer = kafka.producer(enable_idempotence=True)
        reader.assign([TopicPartition(self.output, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])

    def start(self, command):
        self.stop()
        self.process = subprocess.Popen(command)

    def stop(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def feed(self):
        for number in itertools.islice(self.numbers, 4):
            words = [f"w{number % modulus}" for modulus in (5, 13, 31)]
            self.producer.produce(self.lines, " ".join(words), partition=number % 2)
            self.sent.update(words)

    def follow(self):
        assert self.process.poll() is None, "the application has exited"
        for record in self.reader.consume(10_000, 0.01):
            assert not record.error(), record.error()
            word = record.key().decode()
            self.received[word] += 1
            assert int(record.value()) == self.received[word], (word, record.partition(), record.offset())

    def advance(self):
        """Returns when the application has counted a line that is sent from now on, and has a transaction open."""
        wanted = self.sent["w0"] + 1

        def has_counted():
            self.feed()
            self.follow()
            return self.received["w0"] >= wanted

        def is_open():
            self.feed()
            found = Wire(leader(self.cluster, self.output)).fetch(self.output, max_bytes=1)
            return found.last_stable_offset < found.high_watermark

        # This includes the start of a JVM.
        until(has_counted, 5 * TIMEOUT)
        until(is_open)

    def run(self, command):
        """`command` makes the command of each start."""
        self.start(command())
        for victim in (lambda: leader(self.cluster, self.output), lambda: coordinator(self.cluster)):
            self.advance()
            self.start(command())
            self.advance()
            node = victim()
            node.kill()
            self.advance()
            node.restart()

        # The next start finds a transaction that the new coordinator knows only from its log.
        self.advance()
        self.stop()
        coordinator(self.cluster).restart()
        self.start(command())
        self.advance()

        assert self.producer.flush(TIMEOUT) == 0
        until(lambda: self.follow() or self.received == self.sent)


@pytest.fixture
def count(cluster, kafka, name):
    with kafka.consumer(f"{name}-reader", isolation_level="read_committed") as reader:
        count = Count(cluster, kafka, name, reader)
        with contextlib.ExitStack() as stack:
            stack.callback(count.stop)
            yield count


def check_nats_reader(node, count):
    """A consumer of the whole stream gets the same counts."""
    node.consumer(count.output, "check")
    counts = defaultdict(list)
    for message in node.pull(count.output, "check", count.sent.total()):
        counts[message.headers["Kafka-Key"]].append(int(message.data))
    assert counts == {word: list(range(1, total + 1)) for word, total in count.sent.items()}


def test_a_streams_application(cluster, kafka, name, count, tmp_path):
    settings = kafka.settings | {
        "application_id": name,
        "processing_guarantee": "exactly_once_v2",
        "group_instance_id": "one",
        # Without the cache, every count is written.
        "statestore_cache_max_bytes": 0,
    }
    # With its old directory, a new instance fences the old one. With a new directory, it waits for the transaction's timeout.
    directories = (tmp_path / name for name in "aabb")

    def command():
        state = f"state.dir={next(directories)}"
        return [*jvm("tools"), "WordCount", count.lines, count.output, *properties(settings), state]

    count.run(command)

    check_nats_reader(cluster[0], count)


@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
def test_a_flink_job(cluster, kafka, count, tmp_path, naming):
    checkpoints = tmp_path / "checkpoints"
    settings = [
        "execution.checkpointing.interval=500ms",
        f"execution.checkpointing.dir=file://{checkpoints}",
        "execution.checkpointing.externalized-checkpoint-retention=RETAIN_ON_CANCELLATION",
    ]

    def command():
        complete = [file.parent for file in checkpoints.glob("*/chk-*/_metadata")]
        newest = sorted(complete, key=lambda path: int(path.name.removeprefix("chk-")))[-1:]
        restore = [f"execution.state-recovery.path=file://{path}" for path in newest]
        job = ["FlinkWordCount", count.lines, count.output, kafka.bootstrap, naming, *settings, *restore]
        return [*jvm("flink"), f"-Djava.io.tmpdir={tmp_path}", *job]

    count.run(command)

    check_nats_reader(cluster[0], count)
