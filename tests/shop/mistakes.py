"""Ordinary mistakes. Each procedure makes one, waits until `levee status` names it, and corrects it."""

import asyncio
import contextlib
import json
import os
import shutil
import signal

from support.faults import Link, preloading
from support.harness import STEADY, TIMEOUT, until

from shop.cluster import execute

# By default, servers may differ for the minutes that a rolling change takes.
SETTINGS = f"{STEADY}, settings_grace_period: '2s'"
# Longer than the failure timeout of the shop's servers.
PAUSE_SECONDS = 4


@contextlib.asynccontextmanager
async def orders_at_their_limit(cluster, discard):
    info = await cluster.api("STREAM.INFO.ORDERS")
    limits = {"max_msgs": info["state"]["messages"], "discard": discard}
    await cluster.api("STREAM.UPDATE.ORDERS", info["config"] | limits)
    yield
    await cluster.api("STREAM.UPDATE.ORDERS", info["config"])


@contextlib.asynccontextmanager
async def archiver(cluster, **settings):
    """One more consumer of the orders, so that the shop's own parts must still miss nothing."""
    config = {"durable_name": "archiver", "ack_policy": "explicit", **settings}
    await cluster.api("CONSUMER.CREATE.ORDERS.archiver", {"stream_name": "ORDERS", "config": config})
    yield
    await cluster.api("CONSUMER.DELETE.ORDERS.archiver")


async def full_stream(run):
    async with orders_at_their_limit(run.cluster, "new"):
        await until(lambda: "maximum messages" in run.shop.log(run.parts["checkout"]).read_text())
        await run.named("publishes_refused", "maximum messages exceeded")
    await run.ended("publishes_refused")


async def stopped_worker(run):
    """It also holds up no restart, and the next leader knows of the loss."""
    cluster = run.cluster
    # The limit leaves the working parts half a minute.
    await until(lambda: len(run.parts["checkout"].lines) > 300, 2 * TIMEOUT)
    async with archiver(cluster):
        async with orders_at_their_limit(cluster, "old"):
            cause = await run.named("unread_messages_removed", "for consumer archiver")
            assert cause.count(" for ") == 1, cause
        server = await cluster.leader()
        await server.stop()
        await run.named("unread_messages_removed", "for consumer archiver")
        await cluster.start_servers(server)
        await cluster.levee("upgrade", "status", "--wait", "1m")
    await run.ended("unread_messages_removed")


async def dead_letters(run):
    cluster = run.cluster
    await cluster.api("STREAM.CREATE.DEAD", {"name": "DEAD", "subjects": ["dead"], "num_replicas": 3})
    async with archiver(cluster, metadata={"levee.dead_letter": "dead"}):
        worker = await (await cluster.client("app")).jetstream().pull_subscribe_bind("archiver", "ORDERS")
        for _ in range(13):
            await (await worker.fetch(timeout=TIMEOUT))[0].term()
        await run.named("consumer_dead_lettering", "13 for consumer archiver")
    await run.ended("consumer_dead_lettering")


async def failed_reload(run):
    server = await run.cluster.leader()
    valid = server.config.read_text()
    server.config.write_text(f"{valid}\nmax_connections: many\n")
    server.process.send_signal(signal.SIGHUP)
    await run.named("reload_failed", "max_connections")
    server.config.write_text(valid)
    await server.reload("")
    await run.ended("reload_failed")
    await run.ended("restart_will_fail")


async def user_on_one_server(run):
    server = await run.cluster.leader()
    valid = server.config.read_text()
    server.config.write_text(valid.replace("APP { users [", "APP { users [{ user: new, password: pw }, "))
    await server.reload("")
    await run.named("settings_differ", "users")
    server.config.write_text(valid)
    await server.reload("")
    await run.ended("settings_differ")


async def missing_key(run):
    key = (await run.cluster.leader()).certificate.with_suffix(".key")
    moved = key.rename(key.with_suffix(".moved"))
    await run.named("restart_will_fail", "key_file")
    moved.rename(key)
    await run.ended("restart_will_fail")


async def full_disk(run):
    """A server gets a small disk, which another program fills. The shop continues on the others."""
    server = await run.cluster.leader()
    await server.stop()
    await execute("mount", "-t", "tmpfs", "-o", "size=400m", "levee-tests", server.store)
    run.cleanup.push_async_callback(execute, "umount", "--lazy", server.store)
    await run.cluster.start_servers(server)
    filler = server.store / "filler"
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(server.store).free - (30 << 20))
    await run.named("disk_full", "stores no new messages")
    await run.settle()
    filler.unlink()
    await run.ended("disk_full")
    await server.ready()


async def short_pause(run):
    """The server gets leaderships back."""
    server = await run.cluster.leader()
    server.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(PAUSE_SECONDS)
    server.process.send_signal(signal.SIGCONT)
    await run.settle()

    async def leads_again():
        await asyncio.sleep(1)
        servers = json.loads(await run.cluster.levee("status", "--json", check=False))["servers"]
        return any(one["name"] == server.name and one["leaders"] for one in servers)

    await until(leads_again, 2 * TIMEOUT)


async def wrong_mtu(run):
    """The links of the leader lose large packets, so another server must take over."""
    cluster = run.cluster
    impaired, *others = cluster.members
    launcher = preloading("faults", cluster.directory)
    link = await run.cleanup.enter_async_context(Link(launcher, impaired, *others))
    for server in cluster.members:
        await server.stop()
        await cluster.start_servers(server)

    async def leads():
        await cluster.request(
            "$JS.API.STREAM.LEADER.STEPDOWN.ORDERS", {"placement": {"preferred": impaired.name}}
        )
        return await cluster.leader() is impaired

    async def has_lost_it():
        # It is refused for its expectation, but only after it was replicated.
        await cluster.request(
            "orders.probe", "x" * 4000, timeout=1, headers={"Nats-Expected-Last-Sequence": "1"}
        )
        series = 'levee_stream_quorum_at_risk{account="APP",stream="ORDERS"}'
        return series in "".join([await server.metrics() for server in others])

    await until(leads)
    link.passes_large.clear()
    await until(has_lost_it)
    link.passes_large.set()


# One cluster can go through each of these lists.
OF_APPLICATIONS = [full_stream, dead_letters, stopped_worker]
OF_THE_CONFIGURATION = [failed_reload, user_on_one_server, missing_key]
OF_MACHINES = [short_pause, full_disk, wrong_mtu]
