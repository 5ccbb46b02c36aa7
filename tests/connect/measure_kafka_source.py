"""Measures how fast the Kafka source stores a backlog of 1 KiB records. It is not part of the suite.

LEVEE_BINARY=path/to/dist/levee python -m pytest -s tests/connect/measure_kafka_source.py
"""

import asyncio
import os
import random
import time

import pytest
from support.harness import TIMEOUT

RECORDS = int(os.environ.get("LEVEE_CONNECT_RECORDS", "1000000"))


@pytest.fixture(scope="module")
def backlog(kafka):
    topic, producer = kafka.topic(8), kafka.producer(**{"linger.ms": 50})
    for number in range(RECORDS):
        producer.produce(topic, random.randbytes(1024), key=str(number))
        if number % 20_000 == 0:
            producer.flush()
    assert producer.flush(TIMEOUT) == 0
    return topic


@pytest.mark.parametrize("cluster_size", [1, 3])
async def test_rate(kafka, backlog, cluster_size, streams, connect):
    await streams.add(num_replicas=cluster_size)
    source = {"brokers": [kafka.plain], "topics": [backlog], "group": f"measure{cluster_size}"}
    instance = connect(kafka_source=source, subject="in.{topic}")

    await instance.reaches("running")
    started, first = time.monotonic(), await streams.count()
    while await streams.count() < RECORDS:
        assert (await instance.state())["state"] == "running"
        await asyncio.sleep(0.1)
    rate = (RECORDS - first) / (time.monotonic() - started)

    instance.stop()
    assert await streams.count() == RECORDS
    print(f"\nKafka source, 8 partitions, 1 KiB, R{cluster_size} file: {rate:,.0f} msg/s")
