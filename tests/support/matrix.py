"""The kinds of streams and the ways into them, as parameters of tests."""

import uuid

import pytest
from confluent_kafka import Producer

from support.harness import TIMEOUT

KINDS = {"plain": {}, "partitioned": {"levee.partitions": "3"}}
WAYS = ("nats", "kafka", "transaction")


def cases(kinds=KINDS, quick=(("plain", "nats"),), ways=WAYS):
    """Pairs of a kind and a way. All but the quick ones are left to `deploy/test --all`."""
    pairs = [(kind, way) for kind in kinds for way in ways]
    return [
        pytest.param(one, id="-".join(one), marks=() if one in quick else pytest.mark.slow) for one in pairs
    ]


class Writer:
    """Produces messages as records, each to the partition that a NATS publish would reach."""

    def __init__(self, port, topic, way, **settings):
        self.topic, self.is_transactional = topic, way == "transaction"
        settings |= {
            "bootstrap.servers": f"127.0.0.1:{port}",
            "partitioner": "murmur2_random",
            "log_level": 2,
        }
        if self.is_transactional:
            settings |= {"transactional.id": uuid.uuid4().hex, "transaction.timeout.ms": 600_000}
        self.producer = Producer(settings)
        self.producer.list_topics(topic, TIMEOUT)
        if self.is_transactional:
            self.producer.init_transactions(TIMEOUT)

    def write(self, messages, abort=False):
        """Takes the subject, the key, the headers and the payload of each."""
        producer, errors = self.producer, []
        if self.is_transactional:
            producer.begin_transaction()
        for subject, key, headers, payload in messages:
            named = {"Nats-Subject": subject} if subject else {}
            record = {"value": payload, "key": key, "headers": headers | named}
            producer.produce(self.topic, on_delivery=lambda error, _: errors.append(error), **record)
        assert producer.flush(TIMEOUT) == 0 and not any(errors), errors
        if self.is_transactional:
            (producer.abort_transaction if abort else producer.commit_transaction)(TIMEOUT)
