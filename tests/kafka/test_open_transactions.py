"""What a stream shows its other clients while a transaction is open, and what it does to that transaction's records."""

import base64
import json
import signal
import time

import pytest
from confluent_kafka import KafkaException, TopicPartition
from support.brokers import until
from support.harness import TIMEOUT, freeze
from support.kafka_clients import Kafka, refused, result, take, values
from support.kafka_nodes import http
from test_transactions import Librdkafka, opened


def writer(kafka, name):
    return Librdkafka(kafka, None, name)


def on(subject, value):
    return {"value": value, "headers": {"Nats-Subject": subject}}


def send(writer, topic, records):
    """Begins a transaction with records that are arguments of `Producer.produce`."""
    writer.begin()
    writer.producer.list_topics(topic, TIMEOUT)
    for record in records:
        writer.producer.produce(topic, **record)
    assert writer.producer.flush(TIMEOUT) == 0
    return writer


def consumer(node, stream, name, **config):
    config = {"durable_name": name, "ack_policy": "none", **config}
    return node.api(f"CONSUMER.CREATE.{stream}.{name}", stream_name=stream, config=config)


def pulled(node, stream, consumer, count):
    return [message.data.decode() for message in node.pull(stream, consumer, count)]


def test_gets_and_new_consumers_see_the_stream_as_of_its_last_stable_sequence(node, kafka, name):
    def get(**request):
        response = node.request(f"$JS.API.STREAM.MSG.GET.{name}", json.dumps(request).encode())
        return base64.b64decode(response["message"]["data"]).decode() if "message" in response else None

    def direct(**request):
        async def collect(client):
            inbox, found = await client.subscribe(client.new_inbox()), []
            await client.publish(f"$JS.API.DIRECT.GET.{name}", json.dumps(request).encode(), inbox.subject)
            while "Status" not in (message := await inbox.next_msg(TIMEOUT)).headers:
                found.append(message.data.decode())
            return found

        return node.with_nats(collect)

    a, b, c, everything = (f"{name}.{token}" for token in "abc>")
    node.create(name, subjects=[name, everything], allow_direct=True, num_replicas=3)
    for subject, value in ((a, b"a1"), (a, b"a2"), (b, b"b1")):
        node.publish(subject, value)
    transaction = send(writer(kafka, name), name, [on(a, "a3"), on(c, "c1")])
    node.publish(b, b"b2")

    assert [get(seq=seq) for seq in (3, 4, 6)] == ["b1", None, None]
    assert [get(last_by_subj=subject) for subject in (a, b, c, everything)] == ["a2", "b1", None, "b1"]
    assert get(seq=3, next_by_subj=a) is None
    assert direct(seq=1, next_by_subj=everything, batch=10) == ["a1", "a2", "b1"]
    assert direct(multi_last=[everything]) == ["a2", "b1"]
    with http(node.gateway, f"/v1/streams/{name}/messages") as response:
        assert [message["seq"] for message in json.load(response)["messages"]] == [1, 2, 3]
    assert node.count(name) == 6
    consumer(node, name, "new", deliver_policy="new")
    consumer(node, name, "last", deliver_policy="last", filter_subject=a)
    consumer(node, name, "each", deliver_policy="last_per_subject", filter_subject=everything)

    transaction.commit()

    assert pulled(node, name, "new", 3) == ["a3", "c1", "b2"]
    assert pulled(node, name, "last", 2) == ["a2", "a3"]
    assert pulled(node, name, "each", 5) == ["a2", "b1", "a3", "c1", "b2"]
    assert direct(multi_last=[everything]) == ["a3", "c1", "b2"]


def test_the_end_of_a_transaction_wakes_waiting_consumers(node, kafka, name):
    wide = f"{name}-wide"
    node.create(name, subjects=[name, f"{name}.>"])
    kafka.create(wide, 3)
    consumer(node, name, "all")
    consumer(node, name, "filtered", filter_subject=f"{name}.a")
    consumer(node, wide, "spanning")
    first, second = writer(kafka, name), writer(kafka, wide)

    async def scenario(client):
        inboxes = []
        for path in (f"{name}.all", f"{name}.filtered", f"{wide}.spanning"):
            inboxes.append(await client.subscribe(client.new_inbox()))
            await client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{path}", b"100", inboxes[-1].subject)
        await client.flush()

        async def take(*counts):
            return [
                sorted([(await inbox.next_msg(TIMEOUT)).data.decode() for _ in range(count)])
                for inbox, count in zip(inboxes, counts, strict=True)
            ]

        for transaction, value in ((first, "aborted"), (second, "committed")):
            send(transaction, name, [on(f"{name}.b", "other"), on(f"{name}.a", value)])
            transaction.send(wide, [(str(key), value) for key in range(9)])
        second.commit()
        first.abort()
        assert await take(2, 1, 9) == [["committed", "other"], ["committed"], ["committed"] * 9]

        send(first, name, [on(f"{name}.a", "last")]).send(wide, [("k", "last")])
        first.commit()
        assert await take(1, 1, 1) == [["last"]] * 3

    node.with_nats(scenario)
    for path in (f"{name}.all", f"{name}.filtered", f"{wide}.spanning"):
        assert node.api(f"CONSUMER.INFO.{path}")["num_pending"] == 0


def test_a_trigger_delivers_only_committed_records(node, kafka, name):
    def status():
        return json.load(http(node.gateway, f"{path}/triggers/t"))["status"]

    path, out = f"/v1/buses/{name}", f"{name}-out"
    node.create(name)
    node.create(out)
    for resource, spec in [
        ("", {"stream": name, "subject": f"{name}.{{type}}"}),
        ("/triggers/t", {"sink": f"subject:{out}.x"}),
    ]:
        http(
            node.gateway,
            path + resource,
            json.dumps(spec).encode(),
            "PUT",
            {"Content-Type": "application/json"},
        )
    node.publish(f"{name}.a", b"before")
    first = send(writer(kafka, name), name, [on(f"{name}.a", "aborted")])
    second = send(writer(kafka, out), name, [on(f"{name}.a", "committed")])
    node.publish(f"{name}.a", b"behind")

    second.commit()
    until(lambda: node.count(out) == 1 and status()["lag"] == 3)
    first.abort()
    send(first, name, [on(f"{name}.a", "aborted")]).abort()

    until(lambda: status()["lag"] == 0)
    assert sorted(values(kafka.read(out))) == [b"before", b"behind", b"committed"]
    http(node.gateway, f"{path}/triggers/t", method="DELETE")


def test_a_reader_of_committed_records_has_no_lag_after_an_abort_or_a_purge(node, kafka, name):
    kafka.create(name, compression_type="lz4")
    transaction, partition = writer(kafka, name), TopicPartition(name, 0)
    opened(transaction, name, [("k", "committed")] * 2).commit()
    opened(transaction, name, [("k", "aborted")] * 3).abort()

    with kafka.consumer(name) as reader:
        reader.assign([TopicPartition(name, 0, 0)])
        take(reader, 2)
        until(lambda: reader.poll(0.05) is None and reader.position([partition])[0].offset == 5)

        opened(transaction, name, [("k", "open")] * 3)
        assert reader.get_watermark_offsets(partition, TIMEOUT) == (0, 5)
        node.api(f"STREAM.PURGE.{name}", seq=8)
        assert reader.get_watermark_offsets(partition, TIMEOUT) == (5, 5)
        transaction.abort()
        until(lambda: reader.poll(0.05) is None and reader.position([partition])[0].offset == 8)


def test_neither_a_size_limit_nor_a_truncation_removes_a_part_of_a_transaction(node, kafka, name):
    node.create(name, subjects=[name], max_bytes=2000)
    kafka.produce(name, [("k", "before")])
    transaction = opened(writer(kafka, name), name, [("k", "debit")])
    kafka.produce(name, [("k", "x" * 1000)] * 10)
    assert node.count(name) == 11

    assert result(kafka.admin.delete_records([TopicPartition(name, 0, 12)])).low_watermark == 1
    transaction.send(name, [("k", "credit")])
    transaction.commit()

    assert values(kafka.read(name)) == [b"debit", b"credit"]


@pytest.mark.slow
def test_a_transaction_that_holds_back_too_much_is_aborted_in_all_its_topics(node, kafka, name):
    other = f"{name}-other"
    node.create(name, subjects=[name, f"{name}.>"], max_bytes=2_000_000)
    kafka.create(other)
    consumer(node, name, "c", filter_subject=name)
    transaction = opened(writer(kafka, name), name, [("k", "debit")])
    transaction.send(other, [("k", "credit")])
    node.publish(name, b"behind")

    for _ in range(72):
        node.publish(f"{name}.bulk", bytes(1_000_000))

    until(lambda: "stable_seq" not in node.info(name), timeout=20)
    assert pulled(node, name, "c", 1) == ["behind"]
    with pytest.raises(KafkaException):
        transaction.commit()
    until(lambda: node.count(other) == 0 and node.info(name)["state"]["bytes"] <= 2_000_000)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_bytes": 2_000_000}, {"max_age": 10**9}, {"allow_msg_ttl": True}])
def test_a_transaction_is_aborted_if_what_it_holds_back_fills_the_account(servers, limit):
    (node,) = servers.start(
        top="no_auth_user: a, accounts { A { jetstream { max_store: 5MB }, users [{ user: a, password: pw }] } }"
    )
    node.create("t", subjects=["t"], **limit)
    headers = {"Nats-TTL": "1s"} if "allow_msg_ttl" in limit else None
    transaction = opened(writer(Kafka([node]), "job"), "t", [("k", "open")])

    until(lambda: "error" in node.request("t", bytes(500_000), headers))

    until(lambda: "error" not in node.request("t", bytes(500_000), headers), timeout=30)
    with pytest.raises(KafkaException):
        transaction.commit()


@pytest.mark.parametrize("limit", [{"max_msgs": 5}, pytest.param({"max_bytes": 500}, marks=pytest.mark.slow)])
def test_a_restore_raises_a_limit_only_for_messages_that_were_held_back(servers, backup, limit):
    (node,) = servers.start()
    kafka, (key,) = Kafka([node]), limit
    for topic in ("held", "full"):
        kafka.create(topic, 2)
        node.update(topic, **limit)
    records = [{"value": "x" * 30, "partition": 1}] * 20
    kafka.produce("full", records)
    transactions = [send(writer(kafka, topic), topic, records[:2]) for topic in ("held", "full")]
    kafka.produce("held", records)
    backup(node, "create")
    for transaction in transactions:
        transaction.abort()
    assert node.refusal("STREAM.SNAPSHOT.held~1", deliver_subject="chunks")["err_code"] == 60124

    backup(node, "restore", "--stream", "full", "--as", "same")
    backup(node, "restore", "--stream", "held", "--as", "copy", expect=1)
    backup(node, "restore", "--stream", "held", "--as", "copy", "--yes")
    backup(node, "restore", "--stream", "held~1", "--overwrite", "--yes", expect=3)
    backup(node, "restore", "--stream", "held", "--overwrite", "--yes")

    assert node.info("same")["config"][key] == limit[key]
    for topic in ("copy", "held"):
        kafka.produce(topic, records[:1])
        assert node.count(topic) == 21
        limits = {node.info(f"{topic}~{index}")["config"][key] for index in range(2)}
        assert limits == {25 if key == "max_msgs" else -1}


@pytest.mark.slow
def test_readers_pass_a_large_abort_and_their_counts_end_exact(servers):
    (node,) = servers.start()
    kafka, keys = Kafka([node]), [f"t.{key}" for key in range(60_000)]
    node.create("t", subjects=["t", "t.>"])
    kafka.produce("t", [on(key, "old") for key in keys])
    consumer(node, "t", "all", deliver_policy="new")
    consumer(node, "t", "filtered", deliver_policy="new", filter_subject="t.*")
    node.create("copy", subjects=[], mirror={"name": "t", "opt_start_seq": len(keys)})
    transaction = send(writer(kafka, "job"), "t", [on(key, "aborted") for key in keys])
    for value in (b"1", b"2", b"3"):
        node.publish("t.behind", value)

    transaction.abort()

    assert node.info("t").get("stable_seq") in (None, 2 * len(keys) + 3)
    assert node.api("STREAM.MSG.GET.t", last_by_subj=keys[-1])["message"]["seq"] == len(keys)
    node.refusal("STREAM.MSG.GET.t", seq=2 * len(keys))
    consumer(node, "t", "last", deliver_policy="last", filter_subject=keys[-1])
    assert [pulled(node, "t", name, 1) for name in ("all", "filtered", "last")] == [["1"], ["1"], ["old"]]
    assert values(kafka.read("t", len(keys))) == [b"1", b"2", b"3"]
    until(lambda: (node.count("t"), node.count("copy")) == (len(keys) + 3, 4))
    pending = [node.api(f"CONSUMER.INFO.t.{name}")["num_pending"] for name in ("all", "filtered", "last")]
    assert pending == [2, 2, 0]


def test_limits_updates_and_purges_do_not_act_on_open_records(node, kafka, name):
    node.create(name, subjects=[name], max_msgs=3)
    for value in (b"1", b"2", b"3"):
        node.publish(name, value)
    transaction = opened(writer(kafka, name), name, [("k", "open")] * 3)

    keyed = node.info(name)["config"] | {"max_msgs_per_subject": 1}
    assert node.refusal(f"STREAM.UPDATE.{name}", **keyed)["err_code"] == 60124
    assert node.refusal(f"STREAM.PURGE.{name}", keep=1)["err_code"] == 60124
    assert "open transaction" in node.refusal(f"STREAM.MSG.DELETE.{name}", seq=4)["description"]
    with refused("INVALID_RECORD"):
        transaction.send(name, [("k", "one too many")])
    transaction.abort()

    assert [record.value() for record in kafka.read(name)] == [b"1", b"2", b"3"]
    # As with Kafka, librdkafka skips the sequence numbers of a refused batch, and a second abort starts a new epoch.
    with pytest.raises(KafkaException):
        opened(transaction, name, [("k", "4")])
    transaction.abort()
    opened(transaction, name, [("k", "4")]).commit()
    assert [record.value() for record in kafka.read(name)] == [b"2", b"3", b"4"]
    node.api(f"STREAM.UPDATE.{name}", **keyed)
    assert node.count(name) == 1


def test_a_replica_that_joins_during_a_large_transaction_can_abort_it(servers, name):
    cluster = servers.start(3)
    kafka, node = Kafka(cluster), cluster[0]
    node.create(name, subjects=[name])
    consumer(node, name, "c")
    # Several chunks of removals.
    transaction = opened(writer(kafka, name), name, [("k", "x" * 4000)] * 2000)
    node.publish(name, b"behind")

    node.update(name, num_replicas=3)
    until(lambda: [peer["current"] for peer in node.info(name)["cluster"].get("replicas", [])] == [True] * 2)
    first = node.leader(name, cluster)
    node.api(f"STREAM.LEADER.STEPDOWN.{name}")
    until(lambda: node.info(name)["cluster"].get("leader") not in (None, first.name))
    node.refusal(f"STREAM.MSG.GET.{name}", seq=1)
    transaction.abort()

    assert pulled(node, name, "c", 1) == ["behind"]
    until(lambda: node.count(name) == 1)


@pytest.mark.slow
def test_an_update_that_overtakes_a_transaction_delays_neither_its_commit_nor_new_replicas(servers):
    cluster = servers.start(3, levee="failure_timeout: '10s'")
    kafka = Kafka(cluster)
    node = next(node for node in cluster if node.name == node.get("/jsz")["meta_cluster"]["leader"])
    for name in ("a", "b", "c"):
        config = node.create(name, subjects=[name])["config"]
        if (leader := node.leader(name, cluster)) is not node:
            break
    transaction = opened(writer(kafka, name), name, [("k", "open")])

    # The update gets no answer from the stream's leader, and so does not learn of the transaction.
    freeze(leader)
    node.refusal(f"STREAM.UPDATE.{name}", **config | {"allow_rollup_hdrs": True, "num_replicas": 2})
    leader.process.send_signal(signal.SIGCONT)

    until(lambda: [peer["current"] for peer in node.info(name)["cluster"].get("replicas", [])] == [True])
    rollup = (name, b"rollup", {"Nats-Rollup": "all"})
    assert node.request(*rollup)["error"]["err_code"] == 10111
    transaction.commit()

    assert values(kafka.read(name)) == [b"open"]
    until(lambda: "error" not in node.request(*rollup))


def test_open_records_stay_local_until_their_commit(node, kafka, name):
    def tiered():
        return node.info(name).get("tier", {}).get("last_seq", 0)

    node.create(name, subjects=[name], metadata={"levee.local_retention": "10KB"})
    large = [("k", "x" * 50_000)] * 4
    kafka.produce(name, large[:1])
    transaction = opened(writer(kafka, name), name, large)
    kafka.produce(name, large)

    assert until(tiered) == 1
    transaction.commit()

    until(lambda: tiered() >= 8)
    assert len(kafka.read(name)) == 9


@pytest.mark.slow
def test_a_tombstones_retention_counts_from_its_commit(node, kafka, name):
    kafka.create(name, cleanup_policy="compact", min_compaction_lag_ms=1, delete_retention_ms=10_000)
    kafka.produce(name, [("gone", "old")])
    transaction = opened(writer(kafka, name), name, [("gone", None), ("new", "value")])
    time.sleep(10)

    transaction.commit()

    until(lambda: node.count(name) < 3)
    assert values(kafka.read(name)) == [None, b"value"]
    until(lambda: node.count(name) == 1)


@pytest.mark.slow
def test_a_tombstone_and_a_ttl_outlast_the_aborted_transaction_that_held_them_back(node, kafka, name):
    kafka.create(name, cleanup_policy="compact", min_compaction_lag_ms=1, delete_retention_ms=1)
    node.update(name, allow_msg_ttl=True)
    kafka.produce(name, [("gone", "old")])
    transaction = opened(writer(kafka, name), name, [("other", "aborted")])
    kafka.produce(name, [("gone", None)])
    node.publish(f"kafka.{name}.brief", b"brief", {"Nats-TTL": "1s"})
    time.sleep(2)

    transaction.abort()

    until(lambda: node.info(name)["state"]["first_seq"] > 1)
    assert values(kafka.read(name)) == [None, b"brief"]
    until(lambda: node.count(name) == 0)
