"""The Kafka source and sink."""

import asyncio
import base64
import json

import confluent_kafka
import confluent_kafka.admin
import pytest
from support.harness import TIMEOUT, event, free_port, until
from support.services import PASSWORD, unique


def source(kafka, *topics, **more):
    return {"brokers": [kafka.plain], "topics": topics, **more}


def sink(kafka, topic, **more):
    return {"brokers": [kafka.plain], "topic": topic, "stream": "IN", **more}


async def test_keys_and_headers_are_kept_and_offsets_committed(kafka, streams, connect):
    await streams.add(allow_rollup_hdrs=True)
    topic, group = kafka.topic(retention_ms=-1), unique("group")
    headers = {"trace": "t 1", "bin": b"\xff\r\n", "Nats-Rollup": "all", "ce_subject": "a b"}
    kafka.produce(
        topic,
        {"value": "one", "key": "k.1", "headers": headers, "timestamp": 1_700_000_000_000},
        {"value": None, "key": b"* \x00"},
    )

    connect(kafka_source=source(kafka, topic, group=group), subject="in.{topic}.{key}")

    first, second = await streams.read(2)
    assert (first.subject, first.data) == (f"in.{topic}.k.1", b"one")
    assert first.headers == {
        "Nats-Msg-Id": f"c:{topic}:0:0",
        "Kafka-Key": "k.1",
        "Kafka-Timestamp": "1700000000000",
        "trace": "t 1",
        "bin": "base64:" + base64.b64encode(b"\xff\r\n").decode(),
        "Source-Nats-Rollup": "all",
        "ce-subject": "a%20b",
    }
    assert (second.subject, second.headers["Kafka-Tombstone"]) == (f"in.{topic}.%2A%20%00", "true")
    await until(lambda: kafka.committed(group, topic) == 2)


async def test_records_become_events_of_a_bus(kafka, nodes, streams, connect):
    await nodes[0].create("/v1/buses/orders")
    topic = kafka.topic()
    binary = {f"ce_{name}": value for name, value in event("b", region="eu").items()}
    structured = {"content-type": "application/cloudevents+json"}
    kafka.produce(
        topic,
        {"value": "plain", "key": "k", "headers": {"content-type": "text/plain"}},
        {"value": "{}", "headers": binary},
        {"value": "not JSON", "headers": structured},
        {"value": json.dumps(event("s", data={"n": 1})), "headers": structured},
    )

    attributes = {"type": "com.example.{topic}", "partitionkey": "{key}"}
    connect(kafka_source=source(kafka, topic), bus="orders", cloudevents=attributes)

    wrapped, kept, converted = await streams.read(3, "BUS_orders")
    assert wrapped.subject == f"bus.orders.com.example.{topic}"
    assert wrapped.headers.items() >= {
        ("ce-id", f"{topic}:0:0"),
        ("ce-source", "/connectors/c"),
        ("ce-partitionkey", "k"),
        ("ce-datacontenttype", "text/plain"),
    }
    assert (kept.subject, kept.headers["ce-id"], kept.headers["ce-region"]) == (
        "bus.orders.order.created",
        "b",
        "eu",
    )
    assert (converted.headers["ce-id"], json.loads(converted.data)) == ("s", {"n": 1})
    [letter] = await streams.read(1, "CONNECT_DEAD")
    assert letter.data == b"not JSON" and "not a valid CloudEvent" in letter.headers["Levee-Dead-Reason"]


async def test_records_that_are_too_large_become_dead_letters(kafka, nodes, streams, connect):
    await streams.add(max_msg_size=10_000)
    topic = kafka.topic(max_message_bytes=4 << 20)
    kafka.produce(topic, "a", "x" * 20_000, "b", "y" * (2 << 20), "c")

    instance = connect(kafka_source=source(kafka, topic), subject="in.a", dead_letter="dead.kafka")
    await instance.reaches("failing", "dead letter")
    assert await streams.payloads(1) == [b"a"]
    await streams.add("DEAD", "dead.>")

    assert await streams.payloads(3) == [b"a", b"b", b"c"]
    whole, truncated = await streams.read(2, "DEAD")
    assert (whole.data, whole.headers["Levee-Dead-Record"]) == (b"x" * 20_000, f"c:{topic}:0:1")
    assert (truncated.data, truncated.headers["Levee-Dead-Truncated"]) == (b"y" * 1024, str(2 << 20))
    assert await instance.metric("dead_letters_total") == 2
    await streams.update(max_msg_size=-1)
    assert "1 redriven" in await nodes[0].levee("redrive", "DEAD", "--yes", expect=3)
    assert (await streams.payloads(4))[3:] == [whole.data]


async def test_latest_skips_only_what_preceded_the_first_start(kafka, streams, connect):
    await streams.add()
    topic, admin = kafka.topic(), kafka.admin()
    kafka.produce(topic, "old")
    instance = connect(kafka_source=source(kafka, topic, start="latest"), subject="in.a")
    await instance.reaches("running")
    instance.stop()

    kafka.produce(topic, "new")
    instance.start()
    await streams.read(1)
    admin.create_partitions([confluent_kafka.admin.NewPartitions(topic, 2)])[topic].result()
    await until(lambda: len(admin.list_topics(topic).topics[topic].partitions) == 2)
    kafka.produce(topic, {"value": "in a new partition", "partition": 1})

    assert await streams.payloads(2) == [b"new", b"in a new partition"]


@pytest.mark.slow
async def test_expired_records_are_not_skipped_silently(kafka, streams, connect):
    await streams.add()
    topic, admin = kafka.topic(), kafka.admin()
    kafka.produce(topic, "0")
    instance = connect(kafka_source=source(kafka, topic), subject="in.a")
    await streams.read(1)
    instance.stop()
    kafka.produce(topic, "1", "2")
    [deleted] = admin.delete_records([confluent_kafka.TopicPartition(topic, 0, 2)]).values()
    deleted.result()

    instance.start()
    await instance.reaches("failing", "no longer has the next record")
    instance.stop()
    connect(kafka_source=source(kafka, topic, properties={"auto.offset.reset": "earliest"}), subject="in.a")

    assert await streams.payloads(2) == [b"0", b"2"]


async def test_records_that_expire_before_the_first_is_read_are_a_gap(kafka, streams, connect):
    await streams.add()
    topic, admin = kafka.topic(), kafka.admin()

    def produce_and_expire(partition, payloads, below):
        producer = kafka.producer()
        for payload in payloads:
            producer.produce(topic, payload, partition=partition)
        producer.flush()
        [deleted] = admin.delete_records([confluent_kafka.TopicPartition(topic, partition, below)]).values()
        deleted.result()

    produce_and_expire(0, ["before the connector"], 1)
    instance = connect(kafka_source=source(kafka, topic, group=topic), subject="in.a")
    await instance.reaches("running")
    instance.stop()
    [added] = admin.create_partitions([confluent_kafka.admin.NewPartitions(topic, 2)]).values()
    added.result()
    await until(lambda: len(admin.list_topics(topic).topics[topic].partitions) == 2)
    produce_and_expire(0, ["lost", "0"], 2)
    produce_and_expire(1, ["lost", "1"], 1)

    instance.start()
    await instance.stops_at_gap(f"no longer has the next record of {topic}:0, {topic}:1")
    await instance.accept_gap()

    assert sorted(await streams.payloads(2)) == [b"0", b"1"]


async def test_aborted_transactions_are_left_out_and_markers_passed(kafka, streams, connect):
    await streams.add()
    topic, producer = kafka.topic(), kafka.producer(**{"transactional.id": unique("tx")})
    producer.init_transactions(TIMEOUT)
    for value, end in (("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce(topic, value)
        producer.flush()
        end(TIMEOUT)

    connect(kafka_source=source(kafka, topic, group=topic), subject="in.a")

    await until(lambda: kafka.committed(topic, topic) == 4)
    assert await streams.payloads(1) == [b"committed"]


async def test_tls_and_sasl(kafka, certificates, streams, connect, tmp_path):
    await streams.add()
    topic, copy = kafka.topic(), kafka.topic()
    kafka.produce(topic, "hello")
    (tmp_path / "password").write_text(PASSWORD + "\n")

    def secured(mechanism="PLAIN", password=PASSWORD, ca=certificates.ca):
        sasl = {"mechanism": mechanism, "username": "ann", "password": password}
        return {"brokers": [kafka.sasl], "tls": {"ca_file": ca}, "sasl": sasl}

    clusters = {
        "plain": secured(password={"env": "KAFKA_PASSWORD"}),
        "scram": secured("SCRAM-SHA-512", {"file": str(tmp_path / "password")}),
        "mutual": {"brokers": [kafka.mutual], "tls": certificates.mutual},
        "password": secured(password="wrong"),
        "authority": secured(ca=certificates.other_ca),
        "closed": {"brokers": [f"127.0.0.1:{free_port()}"]},
    }
    connectors = {
        name: {"subject": f"in.{name}", "kafka_source": source(kafka, topic, **cluster)}
        for name, cluster in clusters.items()
    }
    connectors["typo"] = {"subject": "in.typo", "kafka_source": source(kafka, "missing")}
    connectors["sink"] = {"kafka_sink": sink(kafka, copy, **clusters["scram"])}
    connectors["refused"] = {"kafka_sink": sink(kafka, copy, **clusters["password"])}
    instance = connect({"connectors": connectors}, env={"KAFKA_PASSWORD": PASSWORD})

    assert {message.subject for message in await streams.read(3)} == {"in.plain", "in.scram", "in.mutual"}
    kafka.consume(copy, lambda records: len(records) == 3)
    await instance.reaches("failing", "Unknown topic", "typo")
    await instance.reaches("failing", "Invalid username or password", "password")
    await instance.reaches("failing", "Invalid username or password", "refused")
    await instance.reaches("failing", "certificate verify failed", "authority")
    await instance.reaches("failing", "Connection refused", "closed")


async def test_a_record_passes_through_the_source_and_the_sink_unchanged(kafka, streams, connect):
    await streams.add()
    topic, copy = kafka.topic(retention_ms=-1), kafka.topic(retention_ms=-1)
    headers = [("z", b"1"), ("bin", b"\xff\n"), ("null", None), ("ce_subject", "é %".encode()), ("z", b"")]
    headers += [("content-type", b"text/plain"), ("ce_none", None), ("a", b"base64:-")]
    record = {"value": b"\x00v", "key": b"\xfe", "headers": headers, "timestamp": 1_700_000_000_000}
    kafka.produce(topic, record, {"value": None, "key": "k"})

    into = {"subject": "in.a", "kafka_source": source(kafka, topic)}
    connect({"connectors": {"into": into, "out": {"kafka_sink": sink(kafka, copy)}}})

    first, tombstone = kafka.consume(copy, lambda records: len(records) == 2)
    assert (first.key(), first.value(), first.timestamp()[1]) == (b"\xfe", b"\x00v", 1_700_000_000_000)
    origin = {"Nats-Stream": b"IN", "Nats-Sequence": b"1", "Nats-Subject": b"in.a"}
    assert first.headers()[1:-1] == [*headers, *origin.items()]
    assert (first.headers()[0][0], first.headers()[-1][0]) == ("Nats-Msg-Id", "Nats-Time-Stamp")
    assert (tombstone.key(), tombstone.value()) == (b"k", None)


async def test_the_sink_keeps_the_order_of_a_stream_whose_consumers_take_turns(kafka, streams, connect):
    await streams.add(metadata={"levee.consumer.fair": "token:2", "levee.consumer.priority": "in.c"})
    topic, subjects = kafka.topic(), ["in.a", "in.a", "in.b", "in.c"]
    for subject in subjects:
        await streams.js.publish(subject, b"x")

    connect(kafka_sink=sink(kafka, topic))

    records = kafka.consume(topic, lambda records: len(records) == len(subjects))
    assert [record.key().decode() for record in records] == subjects


async def test_the_sink_sends_a_backlog_of_mixed_sizes_that_fills_several_batches(kafka, streams, connect):
    await streams.add()
    topic = kafka.topic()
    payloads = [(b"%04d" % n).ljust(900_000 if n < 6 else n * 37 % 1000, b".") for n in range(2500)]
    for payload in payloads:
        await streams.client.publish("in.a", payload)

    connect(kafka_sink=sink(kafka, topic))

    records = await asyncio.to_thread(kafka.consume, topic, lambda records: len(records) >= len(payloads))
    assert [record.value() for record in records] == payloads


async def test_the_sink_makes_dead_letters_of_what_kafka_refuses(kafka, streams, connect):
    await streams.add()
    topic = kafka.topic(max_message_bytes=10_000)
    for payload in (b"a", b"x" * 20_000, b"b", b"y" * 1_020_000, b"c"):
        await streams.js.publish("in.a", payload, headers={"Customer": "ann"})
    await streams.js.publish("in.other", b"not selected")

    connect(kafka_sink=sink(kafka, topic, key_header="Customer", filter_subjects=["in.a"]))

    records = kafka.consume(topic, lambda records: len(records) >= 3)
    assert [(record.key(), record.value()) for record in records] == [(b"ann", v) for v in (b"a", b"b", b"c")]
    assert sorted(await streams.payloads(2, "CONNECT_DEAD")) == [b"x" * 20_000, b"y" * 1_020_000]


@pytest.mark.parametrize("retention", ["limits", "workqueue"])
@pytest.mark.slow
async def test_the_sink_keeps_the_order_of_each_key_through_kills(kafka, streams, connect, retention):
    await streams.add(retention=retention)
    topic, keys, total = kafka.topic(3), 7, 0
    instance = connect(kafka_sink=sink(kafka, topic), lease="1s")

    async def has_unacknowledged():
        return (await streams.js.consumer_info("IN", "c")).num_ack_pending

    for _ in range(3):
        await instance.reaches("running")
        for number in range(total, total + 2100):
            await streams.client.publish(f"in.{number % keys}", str(number).encode())
        total += 2100
        for _ in range(200):
            if await has_unacknowledged():
                break
        instance.kill()
        instance.start()

    records = await asyncio.to_thread(
        kafka.consume, topic, lambda all: len({r.value() for r in all}) == total
    )
    for key in range(keys):
        own = [record for record in records if record.key() == f"in.{key}".encode()]
        assert len({record.partition() for record in own}) == 1
        assert list(dict.fromkeys(int(record.value()) for record in own)) == list(range(key, total, keys))


async def test_a_stop_runs_no_exit_handlers_beside_the_threads_that_used_openssl(kafka, streams, connect):
    """That race crashes only some stops, so this asks the dynamic loader whether the handlers ran."""
    await streams.add()
    instance = connect(kafka_sink=sink(kafka, kafka.topic()), env={"LD_DEBUG": "files"})
    await instance.reaches("running")

    instance.stop()

    running, _, stopping = instance.log.read_text().partition("stopping")
    assert "calling init" in running and "calling fini" not in stopping


@pytest.mark.slow
async def test_both_report_an_outage_of_kafka_and_continue_after_it(kafka, streams, connect):
    await streams.add()
    await streams.add("OUT", "out")
    topic = kafka.topic()
    into = {"subject": "in.a", "kafka_source": source(kafka, topic)}
    instance = connect(
        {"connectors": {"into": into, "out": {"kafka_sink": sink(kafka, topic, stream="OUT")}}}
    )
    await streams.js.publish("out", b"before")
    await streams.read(1)

    kafka.kill()
    try:
        await streams.js.publish("out", b"during")
        for name in ("into", "out"):
            await instance.reaches("failing", "Kafka", name)
    finally:
        kafka.start()

    assert await streams.payloads(2) == [b"before", b"during"]


async def test_the_sink_sends_whatever_the_topic_accepts(kafka, nodes, streams, connect):
    await streams.add()
    topic = kafka.topic(max_message_bytes=2 << 20, message_timestamp_before_max_ms=3_600_000)
    header = b"NATS/1.0\r\nk: \xff\r\n\r\n"
    _, socket = await asyncio.open_connection("127.0.0.1", nodes[0].port)
    socket.write(
        b'CONNECT {"headers":true}\r\nHPUB in.a %d %d\r\n%s\r\n' % (len(header), len(header), header)
    )
    await until(streams.count)
    await streams.js.publish("in.a", b"x" * (1 << 20))
    await streams.js.publish("in.a", b"too old", headers={"Kafka-Timestamp": "1000"})

    connect(kafka_sink=sink(kafka, topic))

    binary, large, old = await asyncio.to_thread(kafka.consume, topic, lambda records: len(records) >= 3)
    assert (binary.headers()[0], len(large.value())) == (("k", b"\xff"), 1 << 20)
    assert old.headers()[0] == ("Kafka-Timestamp", b"1000") and old.timestamp()[1] > 1000
    socket.close()


async def test_the_sink_works_through_websocket(kafka, nodes, streams, connect):
    await streams.add()
    topic, node, port = kafka.topic(), nodes[0], free_port()
    await streams.js.publish("in.a", b"hello", headers={"trace": "t1"})
    node.kill()
    node.configure(nodes, top=f"websocket {{ listen: '127.0.0.1:{port}', no_tls: true }}")
    node.nats_url = f"ws://127.0.0.1:{port}"
    node.start()

    instance = connect(kafka_sink=sink(kafka, topic))

    await instance.reaches("running")
    [record] = kafka.consume(topic, len)
    assert (record.value(), record.headers()[0]) == (b"hello", ("trace", b"t1"))
