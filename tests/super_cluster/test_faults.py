"""Connections that are cut or stall."""

import asyncio
import contextlib
import itertools

import pytest
from clusters import join, meshed
from relay import Relay
from support.harness import TIMEOUT, until
from traffic import PATIENCE, echo, numbers, repeating, send, sync, try_request, unique


async def test_cutting_the_links_under_load_duplicates_nothing_and_loses_no_interest(servers):
    clusters = servers.cluster("east"), servers.cluster("west"), servers.cluster("north", "nats")
    async with contextlib.AsyncExitStack() as stack:
        relays = [await stack.enter_async_context(Relay(cluster[0])) for cluster in clusters]
        await join(*clusters)
        clients = {cluster.name: await cluster[0].client() for cluster in clusters}
        pairs = list(itertools.permutations(clients, 2))
        # A plain subscriber for each direction, and a queue group with members in both other clusters.
        plain = {(source, to): await clients[to].subscribe(f"load.{source}") for source, to in pairs}
        queued = {(source, to): await clients[to].subscribe(f"load.{source}", "q") for source, to in pairs}
        counter = itertools.count()

        async def publish():
            for number in itertools.islice(counter, 5):
                for source, client in clients.items():
                    await client.publish(f"load.{source}", b"%d" % number, headers={"Number": str(number)})

        async def sync_all():
            for client in clients.values():
                await sync(client, *clients.values())

        async with repeating(publish):
            for _ in range(2):
                ended, begun = unique(), unique()
                ending = {to: await client.subscribe(f"{ended}.{to}") for to, client in clients.items()}
                await sync_all()
                before = {pair: plain[pair].pending_msgs for pair in pairs}
                await until(
                    lambda before=before: all(plain[pair].pending_msgs > before[pair] for pair in pairs)
                )

                for relay in relays:
                    relay.cut()
                for here, there in itertools.permutations(clusters, 2):
                    await until(lambda here=here, there=there: here[0].misses(there))
                for to, client in clients.items():
                    await ending[to].unsubscribe()
                    await echo(client, f"{begun}.{to}")
                    await client.flush()
                for relay in relays:
                    relay.restore()

                await meshed(*clusters)
                for source, to in pairs:
                    await until(lambda a=clients[source], b=f"{begun}.{to}": try_request(a, b))
                    assert await try_request(clients[source], f"{ended}.{to}") is None
            await sync_all()
        last = next(counter)
        await publish()
        await sync_all()

    for source in clients:
        ways = [pair for pair in pairs if pair[0] == source]
        for pair in ways:
            received = await numbers(plain[pair])
            assert received == sorted(set(received))
            # Nothing is buffered during a cut.
            assert len(received) < last and received[-1] == last + 5
        shared = [number for pair in ways for number in await numbers(queued[pair])]
        assert len(shared) == len(set(shared)) and max(shared) == last + 5


@pytest.mark.slow
async def test_a_stalled_cluster_holds_up_no_other(servers):
    east, west, north = (servers.cluster(name) for name in ("east", "west", "north"))
    async with Relay(west[0]) as relay:
        # Only its unsent bytes can end the stalled connection.
        east[0].configure(top="max_pending: 2MB", gateway="write_deadline: '10m'")
        await join(east, west, north)
        flooder, bystander, stalled, responder = [await one[0].client() for one in (east, east, west, north)]
        await stalled.subscribe("flood", cb=discard)
        subscription = await stalled.subscribe("later")
        await echo(responder, "service")
        await sync(flooder, stalled, responder)
        await sync(responder, flooder)
        connection = (await east[0].outbound())["west"]["cid"]

        async def was_slow():
            return (await east[0].samples("levee_cluster_gateway_slow_consumers_total")).get("")

        relay.stall()
        async with asyncio.timeout(TIMEOUT):
            while (await east[0].outbound()).get("west", {}).get("cid") == connection:
                await flooder.publish("flood", bytes(256 * 1024))
                for client in (bystander, flooder):
                    await client.request("service", timeout=PATIENCE)
        await until(was_slow)
        relay.restore()

        await sync(flooder, stalled)
        await send(flooder, "later", 10)
        await sync(flooder, stalled)
        assert await numbers(subscription) == list(range(10))


async def discard(_message):
    pass
