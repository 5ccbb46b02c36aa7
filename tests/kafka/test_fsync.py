"""The option `fsync`: who may set it, what it excludes, the operator's default, and where it shows."""

import asyncio
import json
import re
import signal

import pytest
from confluent_kafka import KafkaError, KafkaException
from support.brokers import until
from support.harness import LEVEE, STEADY, STRUCTURED, TIMEOUT, event
from support.kafka_clients import JavaError, Kafka, values
from support.kafka_nodes import Node, http, run
from test_option_commands import apply, levee, options
from test_transactions import Java, Librdkafka

BACKGROUND = {"levee.fsync": "background"}
DEFAULT = "default_fsync: background"
REQUIRED = "require_fsync: ['$G']"
SYNCED = {"Levee-Fsync": "always"}


def fsync(node: Node, stream: str) -> str | None:
    return options(node.info(stream)).get("fsync")


def refusal(node: Node, endpoint: str, name: str, **config: object) -> str:
    return node.refusal(f"STREAM.{endpoint}.{name}", name=name, **config)["description"]


def test_it_is_turned_on_and_off_and_the_status_shows_it(servers):
    (node,) = servers.start()
    node.create("plain")
    node.create("split", metadata={"levee.partitions": "2"})
    assert "FSYNC" not in node.levee("status", "--streams")

    printed = node.levee("option", "set", "split", "fsync=background")

    assert printed.startswith("Set fsync=background on stream split.")
    plain, split = json.loads(node.levee("status", "--json"))["streams"]
    rows = [row.split() for row in node.levee("status", "--streams").splitlines()]
    assert [row[1] for row in rows if row[-1:] == ["background"]] == [
        "split",
        *(one["name"] for one in split["partitions"]),
    ]
    assert (plain.get("fsync"), split["fsync"]) == (None, "background")
    node.levee("option", "unset", "split", "fsync")
    assert fsync(node, "split") is None


def test_streams_that_cannot_have_it_refuse_it(node, name):
    node.create(name)
    for stream, config, reason in [
        ("A", {"metadata": {"levee.fsync": "never"}}, 'must be "always" or "background"'),
        ("A", {"metadata": {"levee.fsnyc": "background"}}, 'did you mean "levee.fsync"'),
        ("A", {"storage": "memory"}, "needs file storage"),
        ("A", {"mirror": {"name": name}}, "mirror"),
        ("$KAFKA_groups", {}, "keep their state"),
        ("$MQTT_sessions", {}, "keep their state"),
        ("KV_positions", {"metadata": BACKGROUND | {"_levee.connectors": "true"}}, "keep their state"),
    ]:
        assert reason in refusal(node, "CREATE", stream, **({"metadata": BACKGROUND} | config))


def test_the_connectors_bucket_keeps_its_mark_until_an_empty_value_removes_it(node, name):
    mark = "_levee.connectors"
    node.create(name, metadata={mark: "true"})

    node.update(name, metadata={})

    assert node.info(name)["config"]["metadata"][mark] == "true"
    assert "keep their state" in refusal(node, "UPDATE", name, metadata=BACKGROUND)
    node.update(name, metadata=BACKGROUND | {mark: ""})
    assert mark not in node.info(name)["config"]["metadata"]
    assert fsync(node, name) == "background"


def test_it_excludes_zero_loss_mode_in_both_orders_and_fails_over(servers):
    east, west = servers.start_sites()
    east.create("fast", metadata=BACKGROUND)
    east.create("safe", metadata={"levee.sync_site": "west"})

    for stream, change in [("fast", "sync_site=west"), ("safe", "fsync=background")]:
        assert "zero-loss mode" in levee(east, "option", "set", stream, change).stderr

    east.publish("fast.a", b"one")
    west.levee("site", "protect", "--from", "east", "--stream", "fast")
    west.levee("site", "switchover", "--from", "east", "--stream", "fast", "--yes")
    assert (fsync(west, "fast"), west.count("fast")) == ("background", 1)


@pytest.mark.parametrize("client", [Librdkafka, Java])
def test_it_excludes_transactions_in_both_orders(servers, java, name, client):
    (node,) = servers.start()
    kafka = Kafka([node])
    kafka.create(name, 2)
    writer = client(kafka, java, name)
    writer.begin()
    writer.send(name, [("k", "open")])

    assert "no open transaction" in levee(node, "option", "set", name, "fsync=background").stderr
    writer.commit()
    until(lambda: levee(node, "option", "set", name, "fsync=background").returncode == 0)

    writer.begin()
    with pytest.raises((KafkaException, JavaError), match=r"INVALID_RECORD|InvalidRecord") as raised:
        writer.send(name, [("k", "refused")])
    if client is Librdkafka:
        assert raised.value.args[0].code() == KafkaError.INVALID_RECORD
    else:
        assert "levee.fsync=background" in str(raised.value)
    writer.abort()
    kafka.produce(name, [("k", "plain")], enable_idempotence=True)
    assert values(kafka.read(name)) == [b"open", b"plain"]


def test_turning_it_off_fails_while_a_partition_has_no_leader(servers):
    nodes = servers.start(3, levee=STEADY)
    node = nodes[0]
    node.create("S", metadata=BACKGROUND | {"levee.partitions": "3"})
    config = node.info("S")["config"]
    (stream,) = json.loads(node.levee("status", "--json"))["streams"]
    lost = next(one for one in nodes[1:] if one.name in stream["replicas"])
    lost.kill()
    until(lambda: "error" not in node.request("$JS.API.STREAM.UPDATE.S", json.dumps(config).encode()))

    for metadata in ({"levee.fsync": ""}, {"levee.fsync": "always"}):
        assert "may be unsynced" in refusal(node, "UPDATE", **(config | {"metadata": metadata}))

    lost.start()
    lost.ready()
    until(lambda: levee(node, "option", "set", "S", "fsync=always").returncode == 0)


def test_the_default_reaches_new_streams_and_applications_need_not_know_it(servers):
    (node,) = servers.start()
    node.create("old")
    node.reload(levee=DEFAULT)
    node.create("new")
    node.create("chosen", metadata={"levee.fsync": "always"})
    node.create("memory", storage="memory")
    node.api("STREAM.CREATE.mirror", name="mirror", mirror={"name": "new"})
    kafka = Kafka([node])
    kafka.create("topic", 2)
    kafka.commit("group", "topic", {0: 0})

    for stream in ("old", "new"):
        node.create(stream)
        node.api(f"STREAM.UPDATE.{stream}", name=stream, subjects=[f"{stream}.>"], max_msgs=5)

    streams = ["new", "topic", "chosen", "old", "memory", "mirror", "$KAFKA_groups"]
    assert [fsync(node, one) for one in streams] == ["background"] * 2 + ["always"] + [None] * 4
    node.reload()
    node.create("new", max_msgs=5)
    assert fsync(node, "new") == "background"


def test_a_file_that_replaces_the_metadata_removes_the_default(servers):
    (node,) = servers.start(levee=DEFAULT)
    node.create("S")
    streams = {"S": {"metadata": {"owner": "me"}}}

    assert apply(node, streams).returncode == 0

    assert fsync(node, "S") is None
    assert "unchanged" in apply(node, streams).stdout


def test_an_account_that_must_sync_cannot_get_or_silently_keep_it(servers, backup):
    (node,) = servers.start(levee=DEFAULT)
    node.create("S")
    backup(node, "create")

    node.configure([node], levee=f"{DEFAULT}, {REQUIRED}")
    node.process.send_signal(signal.SIGHUP)
    until(lambda: "first run `levee option set S fsync=always`" in node.log.read_text())
    node.restart()
    until(lambda: "in spite of `levee.require_fsync`" in node.levee("status"))
    node.levee("option", "set", "S", "fsync=always")
    until(lambda: "require_fsync" not in node.levee("status"))

    assert "is forbidden in this account" in levee(node, "option", "set", "S", "fsync=background").stderr
    assert "is forbidden in this account" in refusal(node, "CREATE", "T", metadata=BACKGROUND)
    node.create("T")
    backup(node, "restore", "--stream", "S", "--overwrite", "--yes")
    assert (fsync(node, "S"), fsync(node, "T")) == (None, None)


def test_the_check_names_the_option_and_refuses_mistakes(tmp_path):
    def check(jetstream: str = "", block: str = "") -> str:
        file = tmp_path / "levee.conf"
        file.write_text(
            f"listen: '127.0.0.1:-1'\njetstream {{ store_dir: '{tmp_path}', {jetstream} }}\nlevee {{ {block} }}"
        )
        return run(LEVEE, "check", "-c", file, expect=None)

    assert "levee.fsync=background" in check("sync_interval: 2m")
    for settings in [(), ("sync_interval: always",), ("sync_interval: 2m", DEFAULT)]:
        assert "levee.fsync" not in check(*settings)
    assert "must be always or background" in check(block="default_fsync: never")
    assert '"BILING" is not in `accounts`' in check(block="require_fsync: [BILING]")


def test_the_log_and_a_migration_name_the_option(servers):
    (source,), (target,) = servers.start(jetstream="sync_interval: 1s"), servers.start()
    source.create("fast", persist_mode="async")
    source.create("plain")
    advice = "run `levee option set fast fsync=background`"

    report = target.levee("migrate", "--from", f"nats://127.0.0.1:{source.port}", "--once", "--json")

    assert advice in report and "set plain" not in report
    until(lambda: advice in source.log.read_text())
    assert "sync_interval has no effect" in source.log.read_text()


@pytest.mark.parametrize("config", [{}, {"allow_atomic": True}], ids=["plain", "composed"])
def test_a_request_for_a_sync_is_followed_and_not_stored(servers, config):
    def syncs() -> int:
        with http(node.monitoring, "/metrics") as response:
            return int(
                re.search(r"^levee_storage_syncs_total\S* (\d+)", response.read().decode(), re.MULTILINE)[1]
            )

    async def publish(client) -> None:
        for _ in range(count):
            await client.jetstream().publish("s.a", timeout=TIMEOUT, headers=SYNCED)

    (node,), count = servers.start(levee=DEFAULT), 200
    node.create("s", **config)
    before = syncs()

    node.with_nats(publish)
    node.publish("s.a", headers={"A": "1", **SYNCED, "B": "2"})

    assert syncs() - before > count
    assert [node.message("s", seq)[1] for seq in (count, count + 1)] == [[], ["A: 1", "B: 2"]]


def test_triggers_and_redrives_ask_for_a_sync_and_leave_no_header(servers):
    def put(path: str, body: dict) -> None:
        http(node.gateway, path, json.dumps(body).encode(), "PUT").close()

    def stored_names(subject: str) -> list[str]:
        (stream,) = until(lambda: node.api("STREAM.NAMES", subject=subject)["streams"])
        until(lambda: node.count(stream) == 1)
        lines = node.message(stream, node.info(stream)["state"]["last_seq"])[1]
        return [line.split(":")[0] for line in lines]

    def send() -> None:
        http(node.gateway, "/v1/buses/orders", json.dumps(event(1)).encode(), headers=STRUCTURED).close()
        node.levee("redrive", "failed", "--republish")

    async def overhear(client) -> list[dict]:
        subscriptions = [await client.subscribe(subject) for subject in subjects]
        await client.flush()
        await asyncio.to_thread(send)
        return [(await one.next_msg(TIMEOUT)).headers for one in subscriptions]

    (node,) = servers.start(levee=DEFAULT)
    subjects = ("bus.billing.order.created", "out.a", "jobs.a")
    for stream in ("out", "jobs", "failed"):
        node.create(stream)
    for bus in ("orders", "billing"):
        put(f"/v1/buses/{bus}", {})
    put("/v1/buses/orders/triggers/bus", {"sink": "bus:billing"})
    put("/v1/buses/orders/triggers/subject", {"sink": "subject:out.a"})
    node.publish("failed.a", b"", {"Levee-Dead-Subject": "jobs.a", "Own": "1"})

    published = node.with_nats(overhear)

    for subject, headers in zip(subjects, published, strict=True):
        assert headers["Levee-Fsync"] == "always" and "Levee-Fsync" not in stored_names(subject), subject
    assert stored_names("jobs.a") == ["Nats-Msg-Id", "Own"]
