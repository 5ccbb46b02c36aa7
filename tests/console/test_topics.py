"""A topic's page, and open transactions."""

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from pages import button, fact, fill, first_column, go, region, rows
from playwright.async_api import expect
from servers import ACCOUNTS
from support.harness import TIMEOUT, free_port, until

MARKUP = "<img src=x onerror=fail()>"


class Kafka:
    """The clients of one Kafka port."""

    def __init__(self, options=""):
        address = f"127.0.0.1:{free_port()}"
        self.block = f"kafka {{ listen: '{address}'\n{options} }}"
        self.settings = {"bootstrap.servers": address, "log_level": 0}

    def create(self, topic, partitions, **more):
        admin = AdminClient(self.settings)
        admin.create_topics([NewTopic(topic, partitions, **more)])[topic].result(TIMEOUT)

    def configs(self, topic):
        admin, resource = AdminClient(self.settings), ConfigResource("topic", topic)
        return admin.describe_configs([resource])[resource].result(TIMEOUT).values()

    def produce(self, records, transaction=None):
        """Takes topic, partition, key and value. A transaction stays open in the returned producer."""
        named = {"transactional.id": transaction, "transaction.timeout.ms": 900_000} if transaction else {}
        producer = Producer({**self.settings, **named})
        if transaction:
            producer.init_transactions(TIMEOUT)
            producer.begin_transaction()
        for topic, partition, key, value in records:
            producer.produce(topic, value, key, partition)
        # Otherwise librdkafka may take a second to look the topics up.
        producer.list_topics(timeout=TIMEOUT)
        assert producer.flush(TIMEOUT) == 0
        return producer

    def commit(self, group, *offsets):
        consumer = Consumer({**self.settings, "group.id": group})
        consumer.commit(offsets=[TopicPartition(*offset) for offset in offsets], asynchronous=False)
        consumer.close()


async def start_cluster(start):
    """Three servers, and the clients of the first."""
    ports = {f"n{number}": Kafka() for number in (1, 2, 3)}
    return await start(3, each=lambda node: {"levee": ports[node.name].block}), ports["n1"]


async def open_tab(page, name):
    await page.get_by_role("navigation", name="Topic").get_by_role("link", name=name).click()


@pytest.mark.parametrize("partitions", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_a_topic_shows_the_keys_and_configs_that_its_clients_get(start, page, partitions):
    kafka, last = Kafka(), partitions - 1
    node = await start(levee=kafka.block)
    kafka.create("shop.paid", partitions, config={"retention.ms": "3600000"})
    keys = {None: "null", b"": "empty", b"\0\xff": "hex 00 ff", "base64:x": "base64:x", MARKUP: MARKUP}
    kafka.produce([*(("shop.paid", last, key, "v") for key in keys), ("shop.paid", last, "k" * 5000, None)])
    await node.api.publish("kafka.shop:paid.ann", "from NATS")

    await page.goto(node.console)
    await go(page, "Kafka", "shop.paid")
    shown = rows(page, "Messages").locator("td:nth-last-child(5)")
    await expect(shown).to_have_text(["ann", "k" * 300, *reversed(keys.values())])
    await rows(page, "Messages").filter(has_text="tombstone").get_by_role("link", name="5").click()
    await expect(fact(page, "Key")).to_have_text("k" * 5000)
    await fill(page, {"Partition": str(last)} if last else {})
    await fill(page, {"Start at": "Offset", "Offset": "2"})
    await button(page, "Show").click()
    await expect(first_column(page, "Messages").first).to_have_text("2")
    await expect(shown.first).to_have_text("hex 00 ff")

    # A limit that is set through NATS takes precedence.
    config = (await node.api.jetstream("STREAM.INFO.shop:paid"))["config"]
    await node.api.jetstream("STREAM.UPDATE.shop:paid", {**config, "max_age": 7200 * 10**9})
    await open_tab(page, "Configs")
    await expect(rows(page, "Configs").first).to_have_text("retention.ms7200000 (2 h)Set")
    assert (await node.api.get("kafka/topic", topic="shop.paid"))["configs"] == [
        {"name": one.name, "value": one.value, "is_default": one.is_default}
        for one in kafka.configs("shop.paid")
    ]


@pytest.mark.slow
async def test_a_topic_lists_its_groups_with_their_lag_in_it(start, page):
    kafka = Kafka()
    node = await start(levee=kafka.block)
    kafka.produce([(topic, 0, None, "v") for topic in ("paid", "paid-late") for _ in range(5)])
    kafka.commit("other", ("paid-late", 0, 1))
    kafka.commit(MARKUP, ("paid", 0, 3), ("paid-late", 0, 0))

    await page.goto(node.console + "#/kafka/topics/paid")
    await open_tab(page, "Groups")

    await expect(rows(page, "Consumer groups").locator("td")).to_have_text(
        [MARKUP, "Empty", "classic", "0", "2"]
    )


async def test_a_stream_names_the_transaction_that_holds_it_back(start, page):
    kafka = Kafka()
    node = await start(levee=kafka.block)
    await node.api.create_stream("S", "s")
    await node.api.create_consumer("S", "worker")
    await node.api.publish("s")
    first = kafka.produce([("S", 0, None, "v")] * 5, MARKUP)
    second = kafka.produce([("S", 0, None, "v")], "second")

    notice = region(page, "Held back")
    for path in ("streams/S", "consumers/S/worker", "messages/S"):
        await page.goto(f"{node.console}#/{path}")
        await expect(notice).to_contain_text("holds back readers from sequence 2.")
    await expect(notice).to_contain_text("1 more open transaction")
    await expect(rows(page, "Messages")).to_have_count(1)
    await notice.get_by_role("link", name=MARKUP).click()
    await expect(rows(page, "Open transactions")).to_contain_text([f"{MARKUP}S from offset 1"])

    first.commit_transaction(TIMEOUT)
    await page.goto(node.console + "#/kafka/topics/S")
    await expect(notice).to_contain_text("holds back readers from offset 6.")
    second.abort_transaction(TIMEOUT)
    await go(page, "Kafka", "Transactions")
    await expect(page.get_by_text("No open transactions")).to_be_visible()


async def test_topics_and_transactions_are_shown_only_with_their_streams(start):
    kafka = Kafka("no_auth_user: ann")
    node = await start(top=ACCOUNTS, levee=kafka.block)
    ann, clerk, bob, ops = [await node.login(user) for user in ("ann", "clerk", "bob", "ops")]
    for stream in ("ORDERS", "SECRET"):
        await ann.create_stream(stream, stream)
    kafka.produce([("ORDERS", 0, None, "v"), ("SECRET", 0, None, "v")], "till")

    async def streams(api, **query):
        found = (await api.get("transactions", **query))["items"]
        return [[place["stream"] for place in one["places"]] for one in found]

    assert await streams(ann) == await streams(ops) == [["ORDERS", "SECRET"]]
    assert await streams(clerk) == await streams(ops, stream="ORDERS", account="SHOP") == [["ORDERS"]]
    assert await streams(bob) == await streams(bob, stream="ORDERS", account="SHOP") == []
    await clerk.get("kafka/topic", topic="ORDERS")
    await clerk.get("kafka/topic", expect=404, topic="SECRET")
    await bob.get("kafka/topic", expect=404, topic="ORDERS", account="SHOP")


@pytest.mark.slow
async def test_a_topic_with_offline_partitions_shows_the_others(start, page):
    (node, _, lost), kafka = await start_cluster(start)
    kafka.create("single", 6, replication_factor=1)
    kafka.create("triple", 3, replication_factor=3)
    kafka.produce([("single", index, None, "v") for index in range(6)])
    kafka.produce([("triple", index, None, "v") for index in range(3)], "till")
    partitions = (await node.api.get("kafka/topic", topic="single"))["partitions"]
    offline = [str(one["index"]) for one in partitions if one["leader"] == lost.name]
    assert offline

    async def is_listed_once():
        found = (await node.api.get("transactions"))["items"]
        return [[place["partition"] for place in one["places"]] for one in found] == [[0, 1, 2]]

    await until(is_listed_once)
    member = Consumer(kafka.settings | {"group.id": "billing"})
    member.commit(offsets=[TopicPartition("single", 0, 1)], asynchronous=False)
    member.close()
    reset = {"group": "billing", "topic": "single", "to": "new"}
    await node.api.post("kafka/reset", reset, expect=204)
    lost.kill()

    await page.goto(node.console + "#/kafka/topics/single")
    await expect(page.get_by_text(f"are left out: {', '.join(offline)}.")).to_be_visible()
    await expect(rows(page, "Messages")).to_have_count(6 - len(offline))
    await open_tab(page, "Partitions")
    missing = rows(page, "Partitions").filter(has_text="Not reported")
    await expect(missing.locator("td:first-child")).to_have_text(offline)
    await until(is_listed_once)
    await page.goto(node.console + "#/kafka/transactions")
    names = ", ".join(f"single~{index}" for index in offline)
    await expect(page.get_by_text(f"these streams are unavailable: {names}.")).to_be_visible()
    await node.api.post("kafka/reset", reset, expect=503)
