"""Measures Levee beside Apache Kafka with Kafka's own tools: `deploy/test --kafka-speed`. benches/README.md has the method."""

import os
import re
import time
from pathlib import Path

import pytest
from reference import apache_kafka
from support.harness import TIMEOUT
from support.kafka_clients import BUILD, Kafka, pairs
from support.kafka_nodes import run

RECORDS = int(os.environ.get("LEVEE_KAFKA_RECORDS", "1000000"))
JAVA = ["java", "-Xmx512m", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{BUILD}/kafka-tools/*"]


@pytest.fixture(params=["levee", "apache"])
def cluster(request, size, servers):
    if request.param == "levee":
        yield servers.start(size)
    else:
        with apache_kafka(size) as brokers:
            yield brokers


def cpu_seconds(nodes):
    fields = (Path(f"/proc/{node.process.pid}/stat").read_text().split() for node in nodes)
    return sum(int(one[13]) + int(one[14]) for one in fields) / os.sysconf("SC_CLK_TCK")


def peak_mib(nodes):
    texts = (Path(f"/proc/{node.process.pid}/status").read_text() for node in nodes)
    return sum(int(re.search(r"VmHWM:\s+(\d+)", text)[1]) for text in texts) >> 10


def tool(main, arguments):
    return run(*JAVA, f"org.apache.kafka.tools.{main}", *arguments.split(), timeout=900).splitlines()[-1]


def produce(kafka, topic, records, payloads, more=""):
    load = f"--topic {topic} --num-records {records} --payload-file {payloads} --throughput -1 {more}"
    words = tool(
        "ProducerPerformance", f"{load} --producer-props acks=all bootstrap.servers={kafka.bootstrap}"
    ).split()
    assert int(words[0]) == records
    return float(words[3])


def consume(kafka, topic, records):
    fields = tool(
        "ConsumerPerformance", f"--topic {topic} --messages {records} --bootstrap-server {kafka.bootstrap}"
    ).split(", ")
    assert int(fields[4]) == records
    # Without the time to join the group.
    return float(fields[9])


@pytest.mark.parametrize("size", [1, 3])
def test_rates(request, cluster, size, kafka, java, tmp_path):
    def measure(row, load, topic, records, *more):
        os.sync()
        before, rate = cpu_seconds(cluster), load(kafka, topic, records, *more)
        print(
            f"  {row}: {rate:,.0f} records/s, {(cpu_seconds(cluster) - before) * 1e6 / records:.1f} CPU s/M",
            flush=True,
        )

    print(f"\n{request.node.callspec.id}")
    # With --record-size, the tool spends much of a core on drawing random bytes.
    payloads = tmp_path / "payloads"
    payloads.write_text("\n".join(os.urandom(512).hex() for _ in range(4096)))
    for topic, records in (("warm-up", RECORDS // 2), ("measured", RECORDS)):
        kafka.create(topic, 6, size)
        measure(f"produce, {topic}", produce, topic, records, payloads)
        measure(f"consume, {topic}", consume, topic, records)
    kafka.create("transactional", 6, size)
    commits = "--transactional-id measured --transaction-duration-ms 100"
    measure("produce, a commit every 100 ms", produce, "transactional", RECORDS, payloads, commits)
    if "apache" in request.node.callspec.id:
        kafka.create("synced", 6, size, flush_messages=1)
        measure("produce, flush.messages=1", produce, "synced", RECORDS // 2, payloads)
    print(f"  peak memory: {peak_mib(cluster)} MiB")
    if size > 1:
        print(f"  from a leader's death to the next ack: {failover(cluster, java):.2f} s")


def failover(cluster, java):
    kafka = Kafka(cluster)
    kafka.create("failover", 1, len(cluster))
    java("producer", bootstrap_servers=kafka.bootstrap)
    java.send("failover", pairs(1))
    java.acks()
    found = kafka.admin.list_topics("failover", TIMEOUT)
    port = found.brokers[found.topics["failover"].partitions[0].leader].port
    victim, began = next(node for node in cluster if node.kafka == port), time.monotonic()
    victim.kill()
    java.send("failover", pairs(1))
    assert java.acks()[-1] == (0, 1)
    return time.monotonic() - began
