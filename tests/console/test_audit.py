"""The audit log names who changed what, through every protocol, in `levee audit` and on a stream's page."""

import asyncio
import json
import signal

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from pages import log_in, rows
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import TIMEOUT, basic, event, free_port, until

WITH_AUDITOR = ACCOUNTS.replace(
    "{ user: ann,",
    """{ user: auditor, password: pw, permissions { publish {
           allow: "$JS.API.>", deny: ["$JS.API.STREAM.*.SECRET", "$JS.API.LEVEE.AUDIT.PRIVATE"] } } }
       { user: ann,""",
)


async def audit(node, *flags, user="ann"):
    login = ["--user", user, "--password", "pw"] if user else []
    return json.loads(await node.levee("audit", "--json", *login, *flags))["records"]


async def recorded(node, count, *flags, user="ann"):
    """The records, once there are that many. Only some responses wait for theirs."""

    async def enough():
        records = await audit(node, *flags, user=user)
        return len(records) >= count and records

    return await until(enough)


def fields(records, *names):
    return [tuple(record.get(name) for name in names) for record in records]


async def test_removals_through_any_server_are_recorded_once_and_survive_a_restart(start, nats):
    nodes = await start(3, top=ACCOUNTS)
    first, second, third = [(await nats(node, "ann")).jetstream(timeout=TIMEOUT) for node in nodes]
    await first.add_stream(name="ORDERS", subjects=["orders.*"])
    await second.update_stream(name="ORDERS", subjects=["orders.*"], max_msgs=9, metadata={"key": "hunter2"})
    await third.add_consumer("ORDERS", durable_name="billing")
    for subject in ["orders.a"] * 3 + ["orders.b"] * 3:
        await first.publish(subject, b"hunter2")
    await first.purge_stream("ORDERS", subject="orders.a")
    await second.delete_msg("ORDERS", 4)
    await third.delete_consumer("ORDERS", "billing")
    await second.delete_stream("ORDERS")

    records = await recorded(nodes[0], 7)

    assert fields(records, "action", "name", "messages", "detail") == [
        ("stream.create", None, None, None),
        ("stream.update", None, None, "max_msgs: -1 -> 9, metadata.key"),
        ("consumer.create", "billing", None, None),
        ("stream.purge", None, 3, 'filter="orders.a"'),
        ("message.delete", None, 1, "seq=4"),
        ("consumer.delete", "billing", None, None),
        ("stream.delete", None, 2, None),
    ]
    authors = set(fields(records, "account", "stream", "user", "address", "protocol"))
    assert authors == {("SHOP", "ORDERS", "ann", "127.0.0.1", "nats")}
    logs = "".join(node.log.read_text() for node in nodes)
    assert logs.count("audit: ") == 7 and "hunter2" not in logs
    assert 'audit: stream.delete account="SHOP" stream="ORDERS" user="ann" address="127.0.0.1"' in logs
    assert await first.streams_info() == [] and (await first.account_info()).storage == 0

    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    for node in nodes:
        await node.ready()
    for node in nodes:
        assert await recorded(node, 7) == records


async def test_routine_work_and_refused_requests_make_no_record(node, nats):
    js = (await nats(node)).jetstream(timeout=TIMEOUT)
    for _ in range(2):
        await js.add_stream(name="S", subjects=["s"])
        await js.update_stream(name="S", subjects=["s"])
        await js.add_consumer("S", durable_name="C")
        await node.api.jetstream("CONSUMER.PAUSE.S.C")
        await node.api.create_stream("P", "p.*", metadata={"levee.partitions": "2"})
        await node.api.create_consumer("P", "C")
    await js.purge_stream("S")
    await js.publish("s", b"")
    await (await (await js.pull_subscribe_bind("C", "S")).fetch(timeout=TIMEOUT))[0].ack_sync()
    await js.delete_consumer("S", (await js.add_consumer("S", name="brief")).name)
    await node.api.jetstream("STREAM.DELETE.MISSING", expect=404)
    files = await js.create_object_store("files")
    for version in [b"one", b"two"]:
        await files.put("a", version)
    await js.purge_stream("OBJ_files")

    assert fields(await audit(node, user=None), "action", "stream") == [
        ("stream.create", "S"),
        ("consumer.create", "S"),
        ("stream.create", "P"),
        ("consumer.create", "P"),
        ("stream.create", "OBJ_files"),
        ("stream.purge", "OBJ_files"),
    ]


async def test_a_user_sees_only_what_its_permissions_cover(start, nats):
    node = await start(top=WITH_AUDITOR)
    for user, streams in [("ann", ["ORDERS", "SECRET", "PRIVATE"]), ("bob", ["LEDGER"])]:
        api = await node.login(user)
        for stream in streams:
            await api.create_stream(stream)
    await recorded(node, 4, user="ops")
    ann = await nats(node, "ann")
    advisories = await ann.subscribe("$JS.EVENT.ADVISORY.API")
    await ann.flush()

    async def streams(user, *flags):
        return [record["stream"] for record in await audit(node, *flags, user=user)]

    assert await streams("ann") == ["ORDERS", "SECRET", "PRIVATE"]
    assert await streams("bob") == ["LEDGER"]
    assert await streams("bob", "--stream", "ORDERS") == []
    assert await streams("auditor") == ["ORDERS"]
    assert await streams("auditor", "--stream", "SECRET") == []
    assert await streams("ops") == ["ORDERS", "SECRET", "PRIVATE", "LEDGER"]
    assert await streams("ops", "--stream", "LEDGER") == await streams("ops", "--by", "bob") == ["LEDGER"]
    refusal = await node.levee("audit", "--user", "clerk", "--password", "pw", expect=1)
    assert "lacks a permission for $JS.API.LEVEE.AUDIT" in refusal
    response = await ann.request("$JS.API.LEVEE.CLUSTER.AUDIT", timeout=TIMEOUT)
    assert "records" not in json.loads(response.data)
    await ann.request("$JS.API.INFO", timeout=TIMEOUT)
    assert json.loads((await advisories.next_msg(TIMEOUT)).data)["subject"] == "$JS.API.INFO"


async def test_a_flood_displaces_only_itself_and_the_command_pages_through_it(secured, nats):
    js = (await nats(secured, "ann")).jetstream(timeout=TIMEOUT)
    await js.add_stream(name="GONE")
    await js.delete_stream("GONE")
    await js.add_stream(name="S", subjects=["s"])
    for first in range(1, 5101, 100):
        await asyncio.gather(*(js.publish("s", b"") for _ in range(100)))
        await asyncio.gather(*(js.delete_msg("S", seq) for seq in range(first, first + 100)))
    await js.delete_stream("S")

    records = await audit(secured, "--limit", "9000")

    assert len({record["id"] for record in records}) == len(records) == 5002
    assert fields(records[:3], "action") == [("stream.create",), ("stream.delete",), ("stream.create",)]
    assert await audit(secured, "--since", records[-2]["time"]) == records[-2:]
    assert await audit(secured, "--since", "1h", "--until", records[1]["time"]) == records[:2]
    table = await secured.levee("audit", "--user", "ann", "--password", "pw", "--limit", "1")
    assert table.splitlines()[1].split()[1:] == ["ann", "127.0.0.1", "nats", "stream.delete", "S", "0"]
    assert "Raise --limit" in table
    assert "expected a time" in await secured.levee("audit", "--since", "yesterday", expect=2)


async def test_a_purge_needs_no_meta_leader_and_its_record_follows(start, nats):
    nodes = await start(3)
    await nodes[0].api.create_stream("S", "s", placement={"tags": ["az:1"]})
    js = (await nats(nodes[0])).jetstream(timeout=TIMEOUT)
    await js.publish("s", b"")
    await recorded(nodes[0], 1, user=None)
    for node in nodes[1:]:
        node.kill()

    await js.purge_stream("S")

    async def without_leader():
        table = await nodes[0].levee("audit")
        return "recent records may be missing" in table and table

    assert "stream.create" in await until(without_leader)
    for node in nodes[1:]:
        node.start()
    await nodes[2].ready()
    records = await recorded(nodes[2], 2, user=None)
    assert fields(records, "action", "messages") == [("stream.create", None), ("stream.purge", 1)]


async def test_an_orderly_stop_commits_the_waiting_records(node):
    await node.api.create_stream("S")
    node.kill(signal.SIGTERM)
    node.start()
    await node.ready()

    assert fields(await audit(node, user=None), "action") == [("stream.create",)]


async def test_the_commands_of_operators_are_recorded_in_the_account_that_they_change(start, nats):
    nodes = await start(3, top=ACCOUNTS)
    await (await nodes[0].login("bob")).create_stream("LEDGER")
    await nodes[1].levee("server", "drain", "n3", "--yes", "--user", "ops", "--password", "pw")
    await (await nats(nodes[2], "ops")).request("$JS.API.ACCOUNT.PURGE.BANK", timeout=TIMEOUT)

    records = await recorded(nodes[0], 3, "--by", "ops", user="ops")

    assert fields(records, "account", "action", "stream") == [
        ("OPS", "server.drain", None),
        ("BANK", "stream.delete", "LEDGER"),
        ("BANK", "account.purge", None),
    ]
    assert await audit(nodes[0], "--by", "ops", user="bob") == records[1:]


async def test_the_gateway_names_the_user_and_keeps_secrets_and_its_own_work_out(secured, nats, sink):
    ann, trigger = await nats(secured, "ann"), "/v1/buses/orders/triggers/billing"
    await secured.create("/v1/buses/orders", headers=basic("ann"))
    await secured.create(trigger, {"sink": sink.url}, basic("ann"))
    changed = {"sink": sink.url + "?key=hunter2"}
    for _ in range(2):
        await secured.request("PUT", trigger, changed, basic("ann"), expect=200)
    subscription = await ann.subscribe("$JS.EVENT.ADVISORY.API")
    await ann.flush()
    await secured.send(event("a"), headers=basic("ann"))
    # The status of a trigger polls its consumer, as its dispatcher does.
    await secured.get(trigger, basic("ann"))
    await ann.request(
        "$LEVEE.API.GATEWAY", json.dumps({"method": "DELETE", "path": trigger}).encode(), TIMEOUT
    )
    await secured.request("DELETE", "/v1/buses/orders", headers=basic("ann"), expect=204)

    records = await audit(secured, "--stream", "BUS_orders")

    assert set(fields(records, "user", "address")) == {("ann", "127.0.0.1")}
    assert fields(records, "protocol", "action", "name", "detail") == [
        ("http", "stream.create", None, None),
        ("http", "gateway.create", "buses/orders", None),
        ("http", "consumer.create", "trigger:orders:billing", None),
        ("http", "gateway.create", "buses/orders/triggers/billing", None),
        ("http", "gateway.update", "buses/orders/triggers/billing", "sink"),
        ("nats", "consumer.delete", "trigger:orders:billing", None),
        ("nats", "gateway.delete", "buses/orders/triggers/billing", None),
        ("http", "stream.delete", None, None),
        ("http", "gateway.delete", "buses/orders", None),
    ]
    advisories = []
    while not advisories or advisories[-1]["subject"] != "$JS.API.STREAM.DELETE.BUS_orders":
        advisories.append(json.loads((await subscription.next_msg(TIMEOUT)).data))
    assert {advisory["client"].get("user") for advisory in advisories} == {"ann"}


async def test_kafka_admins_are_recorded_on_any_server_and_consumers_are_not(start):
    ports = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
    nodes = await start(
        3, top=ACCOUNTS, each=lambda node: {"levee": f"kafka {{ listen: '{ports[node.name]}' }}"}
    )
    login = {"security.protocol": "sasl_plaintext", "sasl.mechanism": "PLAIN", "log_level": 0}
    settings = {"bootstrap.servers": ports["n1"], "sasl.username": "ann", "sasl.password": "pw", **login}
    admin, js = AdminClient(settings), await nodes[1].login("ann")
    admin.create_topics([NewTopic("t", 2)])["t"].result(TIMEOUT)
    for _ in range(3):
        await js.publish("kafka.t")

    def reset(offset):
        offsets = ConsumerGroupTopicPartitions("g", [TopicPartition("t", 1, offset)])
        result = admin.alter_consumer_group_offsets([offsets])["g"].result(TIMEOUT)
        return result.topic_partitions[0].error is None

    await until(lambda: reset(2))
    # The admin client keeps its broker, which then forwards to the new coordinator.
    await js.jetstream("STREAM.LEADER.STEPDOWN.$KAFKA_groups")
    await until(lambda: reset(1))
    await js.post("kafka/reset", {"group": "g", "topic": "t", "to": "all"}, expect=204)
    for purge in admin.delete_records([TopicPartition("t", index, -1) for index in (0, 1)]).values():
        purge.result(TIMEOUT)
    admin.delete_consumer_groups(["g"])["g"].result(TIMEOUT)
    admin.delete_topics(["t"])["t"].result(TIMEOUT)

    async def complete():
        records = await audit(nodes[2], "--stream", "t")
        return {("group.delete",), ("stream.delete",)} <= set(fields(records, "action")) and records

    records = await until(complete)
    purges = [record for record in records if record["action"] == "stream.purge"]
    assert sum(purge["messages"] for purge in purges) == 3
    assert set(fields(records, "user", "address")) == {("ann", "127.0.0.1")}
    assert fields([record for record in records if record not in purges], "protocol", "action", "detail") == [
        ("kafka", "stream.create", None),
        ("kafka", "group.reset", "offsets={1: 2}"),
        ("kafka", "group.reset", "offsets={1: 1}"),
        ("console", "group.reset", "offsets={0: 0, 1: 0}"),
        ("kafka", "group.delete", None),
        ("kafka", "stream.delete", None),
    ]


async def kafka_node(start, *topics):
    address = f"127.0.0.1:{free_port()}"
    node = await start(levee=f"kafka {{ listen: '{address}' }}")
    settings = {"bootstrap.servers": address, "log_level": 0}
    admin = AdminClient(settings)
    for created in admin.create_topics([NewTopic(topic, 2) for topic in topics]).values():
        created.result(TIMEOUT)
    return node, admin, settings


def set_offset(admin, group, *partition, **options):
    offsets = ConsumerGroupTopicPartitions(group, [TopicPartition(*partition, **options)])
    result = admin.alter_consumer_group_offsets([offsets])[group].result(TIMEOUT)
    assert result.topic_partitions[0].error is None


async def test_each_reset_of_one_admin_client_is_recorded_under_its_topic(start):
    node, admin, _ = await kafka_node(start, "t", "a.b")
    group = "g\u202e"
    # An offset that was listed and then edited has a leader epoch.
    set_offset(admin, group, "t", 0, 1, leader_epoch=0)
    for partition in [("t", 0, 9), ("t", 1, 0), ("a.b", 0, 0), ("t", 0, 2)]:
        set_offset(admin, group, *partition)
    admin.delete_consumer_groups([group])[group].result(TIMEOUT)

    records = await recorded(node, 10, user=None)

    assert fields(records[3:], "action", "stream", "detail") == [
        ("group.reset", "t", "offsets={0: 1}"),
        ("group.reset", "t", "offsets={0: 9}"),
        ("group.reset", "t", "offsets={1: 0}"),
        ("group.reset", "a:b", "offsets={0: 0}"),
        ("group.reset", "t", "offsets={0: 2}"),
        ("group.delete", "a:b", None),
        ("group.delete", "t", None),
    ]
    table = await node.levee("audit", "--stream", "a.b")
    assert table.count("a:b") == 3 and table.count("g\ufffd") == 2


async def test_a_steady_consumer_is_recorded_only_at_first_and_hides_no_reset(start):
    node, admin, settings = await kafka_node(start, "t")
    consumer = Consumer({**settings, "group.id": "g"})

    def commit(*offsets):
        for offset in offsets:
            consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False)

    commit(1, 1, 1, *range(2, 30))
    for offset in [30, 31]:
        set_offset(admin, "g", "t", 0, 0)
        commit(offset)
    commit(32, 33, 7)
    consumer.close()

    records = await recorded(node, 11, "--stream", "t", user=None)

    offsets = [1, 2, 3, 4, 5, 0, 30, 0, 31, 7]
    assert [record["detail"] for record in records[1:]] == [f"offsets={{0: {offset}}}" for offset in offsets]


async def test_a_purge_that_destroys_a_listed_object_is_recorded(node, nats):
    js = (await nats(node)).jetstream(timeout=TIMEOUT)
    files = await js.create_object_store("files")
    for name, limit in [("a", {"seq": 100}), ("b", {"keep": 1})]:
        chunks = f"$O.files.C.{(await files.put(name, bytes(200_000))).nuid}"
        await js.purge_stream("OBJ_files", subject=chunks, **limit)

    records = await audit(node, user=None)

    assert fields(records[1:], "action", "messages") == [("stream.purge", 2), ("stream.purge", 1)]


async def test_restores_are_recorded_and_each_merge_once(node, nats, tmp_path):
    js = (await nats(node)).jetstream(timeout=TIMEOUT)
    await js.add_stream(name="S", subjects=["s"])
    # More than one request of a merge holds.
    for _ in range(25):
        await asyncio.gather(*(js.publish("s", b"") for _ in range(100)))
    (tmp_path / "key").write_text("ab" * 32)
    repository = [tmp_path / "backups", "--key-file", tmp_path / "key"]
    await node.levee("backup", "create", "--to", *repository)
    for flags in [["--merge"], ["--merge"], ["--overwrite"], ["--as", "COPY"]]:
        await js.purge_stream("S")
        await node.levee("backup", "restore", "--from", *repository, "--stream", "S", "--yes", *flags)

    records = [record for record in await audit(node, user=None) if record["action"] != "stream.purge"]

    assert fields(records[1:], "action", "stream") == [
        ("stream.restore", "S"),
        ("stream.restore", "S"),
        ("stream.create", "RESTORING_S"),
        ("stream.replace", "S"),
        ("stream.restore", "S"),
        ("stream.create", "COPY"),
        ("stream.restore", "COPY"),
    ]
    assert records[1]["detail"] == "merge" and records[3]["detail"].startswith("for the restore of backup ")


@pytest.mark.parametrize("kind", ["stream", "consumer"])
async def test_a_declaration_whose_outcome_is_unknown_is_recorded(start, nats, kind):
    nodes = await start(3, levee="balance_leaders: false")
    js = (await nats(nodes[0])).jetstream(timeout=TIMEOUT)
    config = {"name": "S", "num_replicas": 3}
    await js.add_stream(**config)
    if kind == "stream":
        async with nodes[0].http.get(f"http://127.0.0.1:{nodes[0].monitoring}/jsz") as jsz:
            name = (await jsz.json())["meta_cluster"]["leader"]
        subject, body, action = "STREAM.UPDATE.S", {**config, "max_msgs": 7}, "stream.update"
    else:
        name = (await js.stream_info("S")).cluster.leader
        body = {"stream_name": "S", "config": {"durable_name": "C", "ack_policy": "explicit"}}
        subject, action = "CONSUMER.CREATE.S.C", "consumer.create"
    leader = next(node for node in nodes if node.name == name)
    client, followers = await nats(leader), [node for node in nodes if node is not leader]

    for node in followers:
        node.process.send_signal(signal.SIGSTOP)
    try:
        response = await client.request(f"$JS.API.{subject}", json.dumps(body).encode(), TIMEOUT)
    finally:
        for node in followers:
            node.process.send_signal(signal.SIGCONT)

    assert "error" in json.loads(response.data)
    record = (await recorded(leader, 2, user=None))[1]
    assert record["action"] == action and record["detail"].startswith("outcome unknown")
    assert kind == "consumer" or record["detail"].endswith(") max_msgs: -1 -> 7")


async def test_the_deletion_of_a_bus_names_what_went_with_it(node, sink):
    await node.create("/v1/buses/orders")
    await node.create("/v1/buses/orders/triggers/billing", {"sink": sink.url})
    await node.create("/v1/buses/orders/types/paid", {"owner": "shop"})
    await node.request("DELETE", "/v1/buses/orders", expect=204)

    records = await audit(node, "--stream", "BUS_orders", user=None)

    assert [record["name"] for record in records if record["action"] == "gateway.delete"] == [
        "buses/orders/triggers/billing",
        "buses/orders/types/paid",
        "buses/orders",
    ]


async def test_a_redrive_in_the_console_has_its_address(node, nats):
    js = (await nats(node)).jetstream(timeout=TIMEOUT)
    await js.add_stream(name="S", subjects=["s"])
    await js.add_stream(name="FAILED", subjects=["failed"])
    await js.publish("failed", b"", headers={"Levee-Dead-Stream": "S", "Levee-Dead-Subject": "s"})
    await node.api.post("redrive", {"stream": "FAILED", "seqs": [1], "to": "subject"})

    records = await recorded(node, 2, "--stream", "FAILED", user=None)

    assert fields(records[1:], "action", "address", "protocol") == [
        ("message.delete", "127.0.0.1", "console")
    ]


async def test_the_table_and_the_page_name_the_account_of_an_import(start, nats, page):
    node = await start(
        top="""accounts {
            SHOP { jetstream: enabled, users: [{ user: ann, password: pw }]
                   exports: [{ service: "$JS.API.>" }] }
            BANK { users: [{ user: bob, password: pw }]
                   imports: [{ service: { account: SHOP, subject: "$JS.API.>" }, to: "shop.>" }] } }"""
    )
    await (await nats(node, "bob")).request("shop.STREAM.CREATE.S", b'{"name": "S"}', TIMEOUT)
    await recorded(node, 1)

    assert "account BANK" in await node.levee("audit", "--user", "ann", "--password", "pw")
    await page.goto(node.console + "#/streams/S")
    await log_in(page, "ann")
    await expect(rows(page, "Audit log")).to_contain_text("account BANK")


async def test_the_page_of_a_stream_lists_its_records_as_text(secured, page):
    ann = await secured.login("ann")
    await ann.create_stream("S", "s.*")
    await ann.create_stream("OTHER")
    await ann.publish("s.<b>x")
    await ann.jetstream("STREAM.PURGE.S", {"filter": "s.<b>x"})

    await page.goto(secured.console + "#/streams/S")
    await log_in(page, "ann")

    listed = rows(page, "Audit log")
    await expect(listed).to_have_count(2)
    await expect(listed.first.locator("td:not(:first-child)")).to_have_text(
        ["ann", "127.0.0.1 (console)", "stream.purge", 'filter="s.<b>x"', "1"]
    )
