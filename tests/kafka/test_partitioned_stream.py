"""A partitioned stream is one stream for permissions, configuration, health and the commands."""

import asyncio
import json
import signal

import nats
import pytest
from confluent_kafka.admin import NewPartitions
from support.brokers import until
from support.harness import TIMEOUT, freeze
from support.kafka_clients import Kafka, pairs, result
from wire import Wire

KEYS = [f"k{number}" for number in range(30)]
USERS = """
    authorization { users [
      { user: admin, password: pw }
      { user: denied, password: pw, permissions { publish { deny: ["$JS.API.STREAM.*.PAY", "$JS.ACK.PAY.>",
          "$JS.API.STREAM.MSG.*.PAY", "$JS.API.CONSUMER.*.PAY.>", "$JS.API.CONSUMER.MSG.NEXT.PAY.*"] } } }
      { user: worker, password: pw, permissions {
          publish: ["$JS.API.CONSUMER.MSG.NEXT.PAY.c", "$JS.ACK.PAY.c.>"] } }
    ] }
    no_auth_user: admin
"""


@pytest.fixture(scope="module")
def alone(shared):
    """A server whose health these tests may change."""
    return shared.start(kafka=None, top=USERS)[0]


def split(count=3, key="token:2"):
    return {"levee.partitions": str(count), "levee.key": key}


def fill(node, name, headers=None):
    async def publish(client):
        jetstream = client.jetstream(timeout=TIMEOUT)
        return [await jetstream.publish(f"{name}.{key}", b"x", headers=headers) for key in KEYS]

    return node.with_nats(publish)


def apply(node, name, settings, *flags, **options):
    return node.levee("apply", "-f", "-", *flags, stdin=json.dumps({"streams": {name: settings}}), **options)


def test_a_rule_on_a_stream_allows_and_denies_its_partitions(alone):
    alone.create("PAY", metadata=split())
    fill(alone, "PAY")
    config = {"durable_name": "c", "ack_policy": "explicit"}
    alone.api("CONSUMER.CREATE.PAY~1.c", stream_name="PAY~1", config=config)
    requests = [
        "STREAM.MSG.GET.PAY~1",
        "CONSUMER.MSG.NEXT.PAY~1.c",
        "STREAM.PURGE.PAY~1",
        "STREAM.DELETE.PAY~1",
    ]

    async def work(client):
        inbox = await client.subscribe(client.new_inbox())
        await client.publish("$JS.API.CONSUMER.MSG.NEXT.PAY~1.c", b"1", reply=inbox.subject)
        message = await inbox.next_msg(TIMEOUT)
        await client.request(message.reply, b"+ACK", TIMEOUT)
        return message.reply

    async def violation(subject):
        errors, url = asyncio.Queue(), f"nats://denied:pw@127.0.0.1:{alone.port}"
        client = await nats.connect(url, error_cb=errors.put)
        await client.publish(subject)
        error = await asyncio.wait_for(errors.get(), TIMEOUT)
        await client.close()
        return str(error)

    ack = alone.with_nats(work, "worker")

    assert alone.api("CONSUMER.INFO.PAY~1.c")["ack_floor"]["stream_seq"] == 1
    for subject in [ack, *(f"$JS.API.{request}" for request in requests)]:
        assert "permissions violation" in asyncio.run(violation(subject))
    assert alone.count("PAY") == len(KEYS)


def test_an_update_through_a_partition_changes_the_stream(node, name):
    node.create(name, num_replicas=3, metadata=split())

    assert node.update(f"{name}~1", max_msgs=7)["config"]["name"] == f"{name}~1"

    assert {node.info(name + suffix)["config"]["max_msgs"] for suffix in ("", "~0", "~1", "~2")} == {7}
    config = node.info(f"{name}~1")["config"] | {"metadata": split(4)}
    assert f"update the stream {name}" in node.refusal(f"STREAM.UPDATE.{name}~1", **config)["description"]


def test_publishers_expect_the_stream_and_find_it_by_subject(node, name):
    node.create(name, num_replicas=3, metadata=split())

    acks = fill(node, name, {"Nats-Expected-Stream": name})

    assert len({ack.stream for ack in acks}) == 3
    assert node.publish(f"{name}.k0", b"", {"Nats-Expected-Stream": acks[0].stream})
    assert node.request(f"{name}.k0", b"", {"Nats-Expected-Stream": "other"})["error"]["err_code"] == 10060
    assert node.api("STREAM.NAMES", subject=f"{name}.k0")["streams"] == [name]


def test_the_key_changes_only_without_messages_and_consumers_that_order_by_it(node, name):
    config = node.create(name, metadata=split())["config"] | {"metadata": split(key="header:Customer")}
    fill(node, name)

    assert "levee.key can not change" in node.refusal(f"STREAM.UPDATE.{name}", **config)["description"]

    node.api(f"STREAM.PURGE.{name}")
    for consumer, metadata in [("any", {}), ("keyed", {"levee.key": "token:2"})]:
        settings = {"durable_name": consumer, "ack_policy": "explicit", "metadata": metadata}
        node.api(f"CONSUMER.CREATE.{name}.{consumer}", stream_name=name, config=settings)

    assert "consumer keyed orders by it" in node.refusal(f"STREAM.UPDATE.{name}", **config)["description"]

    node.api(f"CONSUMER.DELETE.{name}.keyed")
    node.api(f"STREAM.UPDATE.{name}", **config)


@pytest.mark.parametrize(("prefix", "subjects"), [("KV_", "$KV"), ("OBJ_", "$O")])
def test_a_bucket_and_an_object_store_can_not_have_partitions(node, name, prefix, subjects):
    config = {"name": prefix + name, "subjects": [f"{subjects}.{name}.>"]}

    created = node.refusal(f"STREAM.CREATE.{prefix}{name}", **config, metadata=split())
    node.api(f"STREAM.CREATE.{prefix}{name}", **config)
    updated = node.refusal(f"STREAM.UPDATE.{prefix}{name}", **config, metadata=split())

    assert created == updated
    assert "can not have partitions" in updated["description"]


def test_a_topic_keeps_its_id_and_commits_when_its_first_partition_is_replaced(kafka, node, name):
    kafka.create(name, 3)
    kafka.produce(name, pairs(30))
    kafka.commit(name, name, {1: 1, 2: 2})
    id = Wire(node).topic(name).topic_id

    node.api(f"STREAM.DELETE.{name}~0")
    assert (Wire(node).topic(name).topic_id, kafka.committed(name)) == (id, {1: 1, 2: 2})
    result(kafka.admin.create_partitions([NewPartitions(name, 4)]))

    assert len(node.names(name)) == 4
    assert (Wire(node).topic(name).topic_id, kafka.committed(name)) == (id, {1: 1, 2: 2})


def test_status_has_one_entry_and_reports_a_missing_partition(alone, name):
    alone.create(name, metadata=split())
    fill(alone, name)

    def entry(expect):
        streams = json.loads(alone.levee("status", "--json", expect=expect))["streams"]
        (found,) = [stream for stream in streams if stream["name"].startswith(name)]
        return found

    assert (entry(0)["messages"], [one["name"] for one in entry(0)["partitions"]]) == (30, alone.names(name))
    alone.api(f"STREAM.DELETE.{name}~0")
    until(lambda: entry(None)["problems"])
    assert entry(3)["problems"] == [f"partitions are missing, so publishes with their keys fail: {name}~0"]
    alone.update(name)
    until(lambda: not entry(None)["problems"])
    assert "_levee" not in alone.levee("export")


def test_a_dry_run_predicts_what_the_real_run_does(alone, name, capsys):
    alone.create(name, metadata=split())
    fill(alone, name)
    kept = sum(min(alone.count(part), 9) for part in alone.names(name))

    assert f"would remove {30 - kept} of 30" in apply(alone, name, {"max_msgs": 9}, "--dry-run")
    apply(alone, name, {"max_msgs": 9}, "--yes")

    assert alone.count(name) == kept
    for metadata, reason in [(split(2), "can only grow"), (split(key="token:1"), "can not change")]:
        printed = apply(alone, name, {"metadata": metadata}, "--dry-run", expect=3)
        assert reason in printed + capsys.readouterr().out
    exported = json.loads(alone.levee("export", "--json"))["streams"]
    assert [stream for stream in exported if stream.startswith(name)] == [name]


def test_commands_take_the_name_of_the_stream(alone, name):
    alone.create(name, metadata=split())
    alone.create(f"origin-{name}")
    fill(alone, name, {"Levee-Dead-Subject": f"origin-{name}.again"})

    scrubbed = json.loads(alone.levee("scrub", name, "--json"))
    skipped = json.loads(alone.levee("skip", name, "--dry-run", "--json"))
    alone.levee("redrive", name, "--first", "2", expect=1)
    redriven = alone.levee("redrive", name, "--republish")

    assert [server["requested"]["replicas_verified"] for server in scrubbed["servers"]] == [3]
    assert list(skipped["partitions"]) == alone.names(name)
    assert "30 redriven" in redriven
    assert (alone.count(name), alone.count(f"origin-{name}")) == (0, 30)


@pytest.mark.slow
def test_a_purge_and_a_redrive_cover_the_reachable_partitions_and_name_the_others(servers, capsys):
    cluster = servers.start(3)
    node = next(node for node in cluster if node.name == node.get("/jsz")["meta_cluster"]["leader"])
    Kafka(cluster).create("logs", 3, 1)
    Kafka(cluster).produce("logs", [{"value": "x", "partition": partition} for partition in range(3)])
    homes = {name: node.leader(name, cluster) for name in node.names("logs")}
    next(home for home in homes.values() if home is not node).kill()

    summary, complaint = node.levee("redrive", "logs", "--republish", expect=3), capsys.readouterr().out
    description = node.refusal("STREAM.PURGE.logs")["description"]

    assert f"{sum(home.running for home in homes.values())} skipped" in summary, complaint
    for name, home in homes.items():
        assert (name in complaint.splitlines()[-1]) != home.running, complaint
        assert (name in description) != home.running, description
        assert not home.running or node.count(name) == 0


@pytest.mark.slow
@pytest.mark.parametrize("offline", [0, 1])
def test_info_create_update_and_reset_name_an_offline_partition(servers, offline):
    cluster = servers.start(3)
    cluster[0].create("S", metadata=split())
    cluster[0].consumer("S", "c")
    acks, home = fill(cluster[0], "S"), cluster[0].leader(f"S~{offline}", cluster)
    node = next(node for node in cluster if node is not home)
    home.kill()
    until(lambda: "error" not in node.request("$JS.API.STREAM.INFO.S"))

    infos = [node.info("S"), node.create("S", metadata=split()), node.update("S", description="new")]

    for info in infos:
        assert info["config"]["metadata"]["_levee.missing_partitions"] == str(offline)
        assert info["state"]["messages"] == sum(ack.stream != f"S~{offline}" for ack in acks)
    assert infos[0]["state"]["consumer_count"] == 1
    assert f"except perhaps {offline}" in node.refusal("CONSUMER.RESET.S.c")["description"]
    home.start()
    until(lambda: node.count("S") == len(KEYS))
    until(lambda: node.info(f"S~{offline}")["config"].get("description") == "new")
    assert "_levee.missing_partitions" not in node.info("S")["config"]["metadata"]


@pytest.mark.slow
def test_a_consumers_info_follows_the_successor_of_a_leader_that_hangs(servers):
    cluster = servers.start(3)
    cluster[0].create("S", metadata=split(), num_replicas=3)
    cluster[0].consumer("S", "c")
    fill(cluster[0], "S")
    hung = cluster[0].leader("S~1", cluster)

    freeze(hung)
    info = next(node for node in cluster if node is not hung).api("CONSUMER.INFO.S.c")
    hung.process.send_signal(signal.SIGCONT)

    assert info["num_pending"] == len(KEYS), info


@pytest.mark.slow
@pytest.mark.parametrize("first_count", [1, 3])
def test_every_server_knows_a_topics_id_while_its_first_partition_is_offline(servers, first_count):
    cluster = servers.start(3)
    kafka = Kafka(cluster)
    kafka.create("logs", first_count, 1)
    id = Wire(cluster[0]).topic("logs").topic_id
    result(kafka.admin.create_partitions([NewPartitions("logs", 4)]))
    until(lambda: "_levee.born" in cluster[0].info("logs")["config"]["metadata"])
    home = cluster[0].leader("logs~0", cluster)
    node = next(node for node in cluster if node is not home)

    home.kill()
    node.restart()

    until(lambda: Wire(node).topic("logs").topic_id == id)
