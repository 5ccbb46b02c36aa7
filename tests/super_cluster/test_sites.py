"""East and west also have a site link. Publishers in all three clusters follow a promotion."""

import asyncio
import contextlib
import functools
import json
import re

import nats.errors
import pytest
from clusters import join
from support import sites
from support.harness import free_port, until
from traffic import PATIENCE, Api, repeating, store

STREAM = "ORDERS"


async def site(node, command, other, *flags):
    return await asyncio.to_thread(
        sites.site, node, command, "--from", other, "--all", "--keep-clients", "--yes", *flags
    )


@pytest.fixture
async def nodes(servers):
    """East has the stream and its consumer, and west their standby."""
    clusters = [servers.cluster(name) for name in ("east", "west", "north")]
    east, west, north = (cluster[0] for cluster in clusters)
    blocks = sites.links(servers.directory, {"east": [east.name], "west": [west.name]})
    for node in (east, west):
        node.configure(top=f"levee {{ {blocks[node.name]} }}")
    await join(*clusters, jetstream=True, accounts="")
    for node in (east, west):
        await until(lambda node=node: sites.is_linked(node))
    api = Api(await east.client())
    await api.create(STREAM, "orders.>")
    await api.create_consumer(STREAM, ack_wait=10**9)
    await site(west, "protect", "east")
    return east, west, north


class Publisher:
    """Retries each message until it is acknowledged, on one connection."""

    def __init__(self, name, client):
        self.name, self.client, self.acks = name, client, {}

    async def attempt(self, id):
        with contextlib.suppress(nats.errors.NoRespondersError, nats.errors.TimeoutError):
            response = await self.client.request(f"orders.{id}", timeout=1, headers={"Nats-Msg-Id": id})
            ack = json.loads(response.data)
            return "error" not in ack and ack

    async def publish(self):
        id = f"{self.name}-{len(self.acks)}"
        self.acks[id] = await until(lambda: self.attempt(id))


async def connect(*nodes):
    return [Publisher(node.name, await node.client()) for node in nodes]


def publishing(publishers):
    return repeating(*(publisher.publish for publisher in publishers))


def acknowledged(publishers):
    return {id: ack for publisher in publishers for id, ack in publisher.acks.items()}


async def reach(domain, publishers):
    """Waits until that domain has acknowledged ten more messages of each publisher."""

    def count(publisher):
        return sum(ack["domain"] == domain for ack in publisher.acks.values())

    before = {publisher: count(publisher) for publisher in publishers}
    await until(lambda: all(count(publisher) >= before[publisher] + 10 for publisher in publishers))


async def work(subscription, ids):
    """Fetches and acknowledges one batch."""
    try:
        messages = await subscription.fetch(100, timeout=0.5)
    except (nats.errors.Error, TimeoutError):
        return
    for message in messages:
        ids.add(message.headers["Nats-Msg-Id"])
        await message.ack()


async def worker(node, ids):
    subscription = await (await node.client()).jetstream().pull_subscribe_bind("c", STREAM)
    return functools.partial(work, subscription, ids)


async def has_consumer(standby):
    return '"consumers": 1' in await asyncio.to_thread(sites.site, standby, "status", "--json", expect=None)


async def assert_stored_once(node, publishers):
    acks = acknowledged(publishers)
    state = (await Api(await node.client()).call(f"STREAM.INFO.{STREAM}", subjects_filter=">"))["state"]
    assert state["subjects"] == {f"orders.{id}": 1 for id in acks}
    assert sorted(ack["seq"] for ack in acks.values()) == list(range(1, len(acks) + 1))


async def test_publishers_and_running_pulls_follow_a_switchover(nodes):
    east, west, north = nodes
    publishers, in_east = await connect(*nodes), set()

    async with repeating(await worker(east, in_east)):
        async with publishing(publishers):
            await reach("east", publishers)
            await until(lambda: in_east)

            await site(west, "switchover", "east")

            await reach("west", publishers)
        await until(lambda: in_east == set(acknowledged(publishers)))
        origin = Api(await north.client(), "west")
        await until(lambda: origin.settled(STREAM))

    await assert_stored_once(west, publishers)


async def test_publishers_follow_a_promotion_and_avoid_the_fenced_origin(nodes):
    east, west, north = nodes
    gone, *publishers = await connect(*nodes)
    async with publishing([gone, *publishers]):
        await reach("east", [gone, *publishers])
    # Otherwise the promotion would lose the standby's lag.
    standby, before = Api(await west.client()), len(acknowledged([gone, *publishers]))
    await until(lambda: standby.has(STREAM, before))

    east.kill()
    async with publishing(publishers):
        await site(west, "promote", "east", "--no-gap")
        await reach("west", publishers)

    # The publishers pause, because an old origin accepts writes until its site link is up.
    east.start()
    await east.ready()
    await until(lambda: east.problems("stream_fenced"))
    await until(lambda: north.reaches(east.cluster))
    publishers.append(Publisher("returned", await east.client()))
    in_east = set()
    async with repeating(await worker(east, in_east)):
        async with publishing(publishers):
            await reach("west", publishers)
        await until(lambda: in_east >= set(publishers[-1].acks))

    await assert_stored_once(west, [gone, *publishers])
    assert await Api(await east.client()).count(STREAM) == before


async def test_the_old_origin_is_fenced_while_only_the_site_link_is_down(nodes):
    east, west, _ = nodes
    publishers = await connect(east, nodes[2])
    west.kill()
    west.configure(top=re.sub(r"127.0.0.1:\d+", lambda _: f"127.0.0.1:{free_port()}", west.settings["top"]))
    west.start()
    await west.ready()

    await site(west, "promote", "east", "--no-gap")

    await until(lambda: east.problems("stream_fenced"))
    async with publishing(publishers):
        await reach("west", publishers)
    assert not sites.is_linked(west)
    await assert_stored_once(west, publishers)


async def replace(running, stopped):
    running.kill()
    stopped.start()
    await stopped.ready()


@pytest.mark.parametrize(
    "stored", [pytest.param("before the promotion", marks=pytest.mark.slow), "by the cut-off origin"]
)
async def test_a_late_ack_of_a_lost_message_does_not_settle_its_successor(nodes, stored):
    east, west, north = nodes
    client = await north.client()
    await until(lambda: has_consumer(west))
    west.kill()
    if stored == "by the cut-off origin":
        await replace(east, west)
        await site(west, "promote", "east", "--no-gap")
        await replace(west, east)
    await until(lambda: north.knows(east.cluster, "orders.>"))
    await store(client, "orders.lost")
    lost = await Api(client).pull(STREAM)
    await replace(east, west)
    await site(west, "promote", "east", "--no-gap")
    await until(lambda: north.knows(west.cluster, "orders.>"))
    await store(client, "orders.new")
    new = await Api(client).pull(STREAM)
    assert lost.metadata.sequence == new.metadata.sequence

    await lost.ack()
    await new.nak()

    again = await Api(client).pull(STREAM)
    assert again.subject == "orders.new"
    await again.ack_sync(PATIENCE)
    assert await Api(await west.client()).settled(STREAM)
