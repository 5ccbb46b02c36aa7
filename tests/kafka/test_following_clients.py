"""What running clients need in order to follow a failover, besides being sent to the other site."""

import asyncio
import json

import nats
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec
from support.brokers import until
from support.harness import TIMEOUT
from support.kafka_clients import Kafka, pairs, take
from support.mqtt_clients import Raw
from support.sites import site

FROM_EAST, FROM_WEST = (("--from", name, "--all", "--keep-clients", "--yes") for name in ("east", "west"))
MOVE = "--move-clients"
SECOND = 10**9
# Longer than a test waits, so no library's own timer can make one pass.
NEVER = 10 * TIMEOUT


@pytest.fixture
def two_sites(servers):
    east, west = servers.start_sites()
    east.create("orders")
    site(west, "clients", "--from", "west", "--to", "east", "--yes")
    return east, west


def follow(two_sites, scenario):
    """Awaits `scenario(jetstream, switch_over)` with a client that has the addresses of both sites."""
    _, west = two_sites
    site(west, "protect", *FROM_EAST)

    async def switch_over(node):
        flags = FROM_EAST if node is west else FROM_WEST
        return await asyncio.to_thread(site, node, "switchover", *flags, MOVE)

    async def run():
        urls = [f"nats://127.0.0.1:{node.port}" for node in two_sites]
        options = {"dont_randomize": True, "reconnect_time_wait": 0.2, "max_reconnect_attempts": -1}
        async with await nats.connect(urls, **options) as client:
            await scenario(client.jetstream(), switch_over)

    asyncio.run(run())


def replicated(node, stream):
    return next(
        row for row in json.loads(site(node, "status", "--json"))["streams"] if row["stream"] == stream
    )


def add_consumer(node, name, **config):
    config = {"name": name, "ack_policy": "explicit", **config}
    node.api(f"CONSUMER.CREATE.orders.{name}", stream_name="orders", config=config)


@pytest.mark.parametrize("partitions", [1, 2])
def test_a_waiting_pull_of_a_consumer_without_a_durable_name_continues_in_each_site(two_sites, partitions):
    east, west = two_sites
    east.create("jobs", metadata={"levee.partitions": str(partitions)} if partitions > 1 else {})

    async def scenario(jetstream, switch_over):
        await jetstream.add_consumer("jobs", name="billing", ack_policy="explicit", inactive_threshold=86400)
        # The library's fetch would end at the disconnect, and a new one would hide a lost pull.
        client = jetstream._nc
        inbox = await client.subscribe(client.new_inbox())
        pull = json.dumps({"batch": 1, "expires": int(NEVER * SECOND)}).encode()
        for old, new in ((east, west), (west, east)):
            await client.publish("$JS.API.CONSUMER.MSG.NEXT.jobs.billing", pull, reply=inbox.subject)
            await asyncio.to_thread(
                until, lambda old=old: old.api("CONSUMER.INFO.jobs.billing")["num_waiting"]
            )

            assert "stay behind" not in await switch_over(new)

            await asyncio.to_thread(new.publish, "jobs.new", str(new.port).encode())
            job = await inbox.next_msg(TIMEOUT)
            assert job.data == str(new.port).encode()
            await job.ack_sync(TIMEOUT)

    follow(two_sites, scenario)


def test_all_ordered_consumers_of_a_connection_continue_without_missing_a_heartbeat(two_sites):
    east, west = two_sites

    async def scenario(jetstream, switch_over):
        options = {"ordered_consumer": True, "idle_heartbeat": NEVER, "inactive_threshold": NEVER}
        watchers = [await jetstream.subscribe("orders.>", **options) for _ in range(3)]
        for seq, node in enumerate((east, west, east), 1):
            if seq > 1:
                assert "stay behind" not in await switch_over(node)

            await asyncio.to_thread(node.publish, "orders.new")

            for watcher in watchers:
                assert (await watcher.next_msg(TIMEOUT)).metadata.sequence.stream == seq

    follow(two_sites, scenario)


def test_a_promotion_has_the_consumers_whose_threshold_is_long_at_that_time(two_sites):
    east, west = two_sites
    for name in ("kept", "shortened"):
        add_consumer(east, name, inactive_threshold=3600 * SECOND)
    site(west, "protect", *FROM_EAST)

    until(lambda: replicated(west, "orders")["consumers"] == 2)
    add_consumer(east, "shortened", inactive_threshold=5 * SECOND)
    until(lambda: replicated(west, "orders")["consumers"] == 1)
    east.kill()

    site(west, "promote", *FROM_EAST, MOVE)

    assert west.api("CONSUMER.NAMES.orders")["consumers"] == ["kept"]


def test_the_drill_and_the_plan_name_the_consumers_that_stay_behind(two_sites):
    east, west = two_sites
    add_consumer(east, "billing", durable_name="billing")

    async def scenario(jetstream, switch_over):
        await asyncio.to_thread(add_consumer, east, "peek", deliver_subject="peeks")
        await jetstream.subscribe_bind(
            "orders", (await jetstream.consumer_info("orders", "peek")).config, "peek"
        )
        drill = await asyncio.to_thread(site, west, "drill", "--from", "east", expect=None)
        plan = await asyncio.to_thread(site, west, "switchover", *FROM_EAST, "--dry-run")

        for output in (drill, plan, await switch_over(west)):
            assert "stay behind in east, and their clients must create them again: orders > peek." in output

    follow(two_sites, scenario)


@pytest.mark.slow
def test_the_drill_counts_and_names_the_clients_that_ping_rarely(two_sites):
    east, west = two_sites

    async def run():
        url = f"nats://127.0.0.1:{east.port}"
        clients = [await nats.connect(url, name="packing", ping_interval=2)]
        clients += [await nats.connect(url, name="till") for _ in range(2)]
        dock = Raw.connected(east.mqtt, "dock", keep_alive=600)
        warning = "3 clients may take minutes to notice, with more than 10 s between pings: "
        warning += "dock (at 127.0.0.1), 2 times till (python3 at 127.0.0.1)."

        await asyncio.to_thread(until, lambda: warning in site(west, "drill", "--from", "east", expect=None))

        dock.close()
        await asyncio.gather(*(client.close() for client in clients))

    asyncio.run(run())


def test_a_reader_gets_the_record_before_the_end_offset_after_a_promotion(two_sites):
    east, west = two_sites
    active, standby = Kafka([east]), Kafka([west])
    for topic in ("_schemas", "empty"):
        active.create(topic, cleanup_policy="compact")
    active.produce("_schemas", pairs(5))
    site(west, "protect", *FROM_EAST)
    until(lambda: replicated(west, "_schemas")["last_seq"] == 5)
    east.kill()

    site(west, "promote", *FROM_EAST, MOVE)
    west.restart()

    assert [standby.offset(topic, OffsetSpec.latest()) for topic in ("_schemas", "empty")] == [5, 0]
    assert standby.read("_schemas")[-1].offset() == 4
    assert standby.read("_schemas", offset=50) == [], "a reader in the gap is at the end"
    with standby.consumer("registry") as consumer:
        consumer.assign([TopicPartition("_schemas", 0, 5)])
        [sent] = standby.produce("_schemas", pairs(1))
        assert take(consumer, 1)[0].offset() == sent.offset() > 10**12
    assert standby.offset("_schemas", OffsetSpec.latest()) == sent.offset() + 1


@pytest.mark.slow
def test_producers_that_ask_for_metadata_all_the_time_follow_each_switchover(two_sites):
    """librdkafka stays with the old site if it handles a Metadata response just after its last connection has closed."""
    east, west = two_sites
    site(west, "protect", *FROM_EAST)
    kafka = Kafka(two_sites)
    producers = [kafka.producer(topic_metadata_refresh_interval_ms=1) for _ in range(20)]

    for count, node in enumerate((east, west, east, west), 1):
        if count > 1:
            site(node, "switchover", *(FROM_EAST if node is west else FROM_WEST), MOVE)

        for producer in producers:
            producer.produce("orders", b"order")

        assert all(producer.flush(TIMEOUT) == 0 for producer in producers)
        assert node.count("orders") >= count * len(producers)
