"""The procedures of deploy/docs/operate/sites.md. Each returns the command that has moved the clients."""

import asyncio
import signal
import time
from dataclasses import dataclass

from support.harness import until

from shop import network
from shop.procedures import OUTAGE_SECONDS


@dataclass
class Command:
    start: float
    end: float

    def seconds_until(self, times):
        return {name: at - self.start for name, at in {"command": self.end, **times}.items()}


async def take_over(sites, site, verb):
    start, sites.active = time.monotonic(), site
    await sites.command(site, verb, "--yes")
    return Command(start, time.monotonic())


async def switchover(run):
    await run.cluster.await_standbys()
    return await take_over(run.cluster, run.cluster.west, "switchover")


async def switch_back(run):
    await run.cluster.await_standbys()
    return await take_over(run.cluster, run.cluster.east, "switchover")


async def lost_site(run):
    async def kill():
        await asyncio.gather(*(server.stop(signal.SIGKILL) for server in run.cluster.east.members))

    return await lose_east(run, kill)


async def silent_site(run):
    """East keeps running, and closes no connection."""
    return await lose_east(run, lambda: network.drop(run.cluster.ports(run.cluster.east)))


async def lose_east(run, fail):
    """The link fails first, so every reader has seen items that west never gets."""
    sites = run.cluster
    await sites.await_standbys()
    replicated = {name: len(part.lines) for name, part in run.parts.items()}
    await sites.await_replication()
    sites.set_link(is_up=False)
    orders = run.parts["checkout"].lines
    # The order that is in flight may still have reached west.
    first_diverged = len(orders) + 1
    # After the first wait each writer has stored something new, and after the second its readers have that.
    await run.settle()
    await run.settle()
    await fail()
    await asyncio.sleep(OUTAGE_SECONDS)
    sites.diverged = [line.item for line in orders[first_diverged:]]
    for name, part in run.parts.items():
        # East may also have stored the item that is still in flight.
        part.unreplicated = range(replicated[name], len(part.lines) + 1)
    return await take_over(sites, sites.west, "promote")


async def fail_back(run):
    await run.cluster.east.start_servers(*run.cluster.east.members)
    await rejoin(run)
    return await switch_back(run)


async def fail_back_from_silence(run):
    await network.mend(run.cluster.ports(run.cluster.east))
    await rejoin(run)
    return await switch_back(run)


async def rejoin(run):
    """The orders that only east had must reach every reader."""
    sites, start = run.cluster, time.monotonic()
    diverged = sites.diverged
    assert diverged
    sites.set_link(is_up=True)
    await sites.await_link()
    await sites.command(sites.east, "rejoin", "--yes")

    def has_finished_them(part):
        return {line.item for line in part.lines if line.time > start}.issuperset(diverged)

    await until(
        lambda: all(has_finished_them(part) for part in run.parts.values() if part.source == "checkout")
    )


# Two sites can go through these in this order.
ALL = [switchover, switch_back, lost_site, fail_back]
# These need a network of their own.
WITH_DROPPED_PACKETS = [switchover, switch_back, silent_site, fail_back_from_silence]
SWITCHOVERS = [switchover, switch_back, fail_back, fail_back_from_silence]
FOLLOWS = {switch_back: switchover, fail_back: lost_site}
