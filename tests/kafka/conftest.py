"""Kafka's clients against real servers. Tests that leave the servers running share them, and all share a JVM."""

import secrets
import uuid

import pytest
from support.harness import STEADY
from support.kafka_clients import Java, Kafka
from support.kafka_nodes import Servers


@pytest.fixture
def servers(tmp_path):
    with Servers(tmp_path) as servers:
        yield servers


@pytest.fixture(scope="session")
def shared(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("shared")) as servers:
        yield servers


@pytest.fixture(scope="session")
def cluster(shared, tmp_path_factory):
    tier = tmp_path_factory.mktemp("tier")
    return shared.start(3, levee=f"{STEADY}, tiering {{ url: 'file://{tier}' }}")


@pytest.fixture
def node(cluster):
    return cluster[0]


@pytest.fixture
def kafka(cluster):
    return Kafka(cluster)


@pytest.fixture
def name():
    """For topics, streams and groups that no other test uses."""
    return f"t{uuid.uuid4().hex[:10]}"


@pytest.fixture
def backup(tmp_path):
    """Runs `levee backup` on a server, with one repository and key for the test."""
    key = tmp_path / "key"
    key.write_text(secrets.token_hex(32))

    def run(node, command, *arguments, **options):
        place = ["--to" if command == "create" else "--from", tmp_path / "backups"]
        return node.levee("backup", command, *place, "--key-file", key, *arguments, **options)

    return run


@pytest.fixture(scope="session")
def driver():
    java = Java()
    with java.process:
        yield java
        java.process.kill()


@pytest.fixture
def java(driver):
    yield driver
    driver("reset")
