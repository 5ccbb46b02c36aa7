"""A server that refuses new subjects does so for Kafka's producers too."""

import pytest
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import Kafka


@pytest.mark.slow
def test_only_records_of_known_subjects_are_stored(servers, monkeypatch):
    monkeypatch.setenv("GOMEMLIMIT", "128KiB")
    (node,) = servers.start(levee="low_memory_refuses_subjects: true")
    node.api("STREAM.CREATE.keys", name="keys", subjects=["keys", "keys.>"])
    producer, errors = Kafka([node]).producer(retries=0, enable_idempotence=False), []

    def produce(keys):
        for key in keys:
            headers = {"Nats-Subject": f"keys.{key}"}
            producer.produce("keys", b"x", headers=headers, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT) == 0
        return errors[-1] and errors[-1].name()

    produce(range(1000))
    until(lambda: any(one["kind"] == "subjects_refused" for one in node.get("/problemz")["problems"]))

    assert [produce(["new"]), produce([7])] == ["KAFKA_STORAGE_ERROR", None]
    assert node.count("keys") == 1001
