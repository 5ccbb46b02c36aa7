"""Kafka's command-line tools, a distributed Connect worker and a Streams application.

They start too many JVMs for CI. Run them with `deploy/test --kafka-tools` or `--all`.
"""

import contextlib
import json
import re
import subprocess

import pytest
from support.brokers import until
from support.harness import free_port
from support.kafka_clients import jvm, pairs, properties, values
from support.kafka_nodes import http, run


@pytest.fixture
def tool(kafka):
    def tool(main, arguments, **options):
        command = [*jvm("tools"), main if main.startswith("kafka.") else f"org.apache.kafka.tools.{main}"]
        return run(*command, *arguments.split(), "--bootstrap-server", kafka.bootstrap, **options)

    return tool


@contextlib.contextmanager
def running(*arguments):
    """A Java program, which is killed at the end."""
    with subprocess.Popen([*jvm("tools"), *arguments]) as process:
        try:
            yield
        finally:
            process.kill()


def test_the_tools_for_topics(tool, kafka, name):
    tool("TopicCommand", f"--create --topic {name} --partitions 2 --replication-factor 3")
    tool("TopicCommand", f"--alter --topic {name} --partitions 3")
    tool("kafka.admin.ConfigCommand", f"--alter --topic {name} --add-config retention.ms=3600000")

    described = tool("TopicCommand", f"--describe --topic {name}")
    assert re.search(r"PartitionCount: 3\s+ReplicationFactor: 3\s+Configs: .*retention.ms=3600000", described)
    assert "retention.ms=3600000" in tool("kafka.admin.ConfigCommand", f"--describe --topic {name}")
    assert "Cluster ID: C" in tool("ClusterTool", "cluster-id")
    tool("TopicCommand", f"--delete --topic {name}")
    assert name not in tool("TopicCommand", "--list")


def test_the_tools_for_records(tool, name, tmp_path):
    tool("ConsoleProducer", f"--topic {name}", stdin="a\nb\nc\n")
    file = tmp_path / "offsets.json"
    file.write_text(json.dumps({"version": 1, "partitions": [{"topic": name, "partition": 0, "offset": 1}]}))

    assert "low_watermark: 1" in tool("DeleteRecordsCommand", f"--offset-json-file {file}")
    assert tool("GetOffsetShell", f"--topic {name}") == f"{name}:0:3\n"
    assert tool("consumer.ConsoleConsumer", f"--topic {name} --from-beginning --max-messages 2") == "b\nc\n"


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_the_tool_for_groups(tool, kafka, name, protocol):
    def groups(arguments):
        return tool("consumer.group.ConsumerGroupCommand", arguments)

    kafka.produce(name, pairs(10))
    kafka.consume(name, name, 4, group_protocol=protocol)

    assert name in groups("--list")
    assert re.search(rf"{name}\s+0\s+4\s+10\s+6", groups(f"--describe --group {name}"))
    groups(f"--reset-offsets --group {name} --topic {name} --shift-by 3 --execute")
    assert kafka.committed(name) == {0: 7}
    groups(f"--delete-offsets --group {name} --topic {name}")
    assert kafka.committed(name) == {}


@pytest.mark.parametrize("exactly_once", ["disabled", "enabled"])
def test_a_connect_worker_copies_a_file_and_continues_after_a_kill(kafka, name, tmp_path, exactly_once):
    source, sink, file = (tmp_path / part for part in ("source", "sink", "worker.properties"))
    port, converter = free_port(), "org.apache.kafka.connect.storage.StringConverter"
    settings = kafka.settings | {
        "group_id": name,
        "listeners": f"http://127.0.0.1:{port}",
        "key_converter": converter,
        "value_converter": converter,
        "exactly_once_source_support": exactly_once,
        "plugin_discovery": "service_load",
        "offset_flush_interval_ms": 500,
        "scheduled_rebalance_max_delay_ms": 0,
        "consumer_session_timeout_ms": 10_000,
        **{f"{kind}_storage_topic": f"{name}-{kind}" for kind in ("config", "offset", "status")},
    }
    file.write_text("\n".join(properties(settings)))
    worker = ("org.apache.kafka.connect.cli.ConnectDistributed", file)
    source.write_text("one\ntwo\n")

    def rest(path, body=None):
        """None while the worker starts or rebalances."""
        data, method = (json.dumps(body).encode(), "PUT") if body else (None, "GET")
        with contextlib.suppress(OSError):
            return json.load(http(port, path, data, method, {"content-type": "application/json"}))

    with running(*worker):
        reading = {"connector.class": "FileStreamSource", "file": str(source), "topic": name}
        writing = {"connector.class": "FileStreamSink", "file": str(sink), "topics": name}
        until(lambda: rest("/connectors/in/config", reading))
        until(lambda: rest(f"/connectors/{name}/config", writing))
        until(lambda: kafka.committed(f"connect-{name}") == {0: 2})
        until(lambda: b'{"position":8}' in values(kafka.read(f"{name}-offset")))

    source.write_text("one\ntwo\nthree\n")
    with running(*worker):
        until(lambda: "three" in sink.read_text())
    assert sink.read_text() == source.read_text()


def test_a_streams_application_restores_its_state_from_the_changelog(kafka, name, tmp_path):
    lines, output = f"{name}-lines", f"{name}-output"
    kafka.create(lines, 2)
    kafka.create(output)
    settings = kafka.settings | {
        "application_id": name,
        "commit_interval_ms": 200,
        "group_instance_id": "one",
    }

    def counts():
        return {record.key().decode(): int(record.value()) for record in kafka.read(output)}

    def count_again(times):
        kafka.produce(lines, [{"value": "to be or", "partition": 0}, {"value": "not to be", "partition": 1}])
        with running("WordCount", lines, output, *properties(settings), f"state.dir={tmp_path / str(times)}"):
            until(lambda: counts() == {"to": 2 * times, "be": 2 * times, "or": times, "not": times})
            # Two lines and six words. What is not committed at the kill would be counted again.
            until(lambda: sum(entry.offset for entry in kafka.commits(name)) == 8 * times)

    count_again(1)
    count_again(2)

    assert kafka.config(f"{name}-counts-changelog")["cleanup.policy"] == "compact"
