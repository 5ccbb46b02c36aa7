"""The procedures of the manual, and failures. Those that concern one server pick the leader of ORDERS."""

import asyncio
import json
import secrets
import shutil
import signal

from support.harness import LEVEE, TIMEOUT, until

# RestartSec of deploy/debian/levee.service.
RESTART_SECONDS = 5
# Outlasts a pull of the libraries, and the default ack_wait.
OUTAGE_SECONDS = 35


async def reload(run):
    for server in run.cluster.members:
        await server.reload("max_connections: 1000")


async def renewed_certificate(run):
    cluster = run.cluster

    async def presented(server):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        try:
            await reader.readline()
            await writer.start_tls(cluster.tls, server_hostname="127.0.0.1")
            return writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        finally:
            writer.close()

    old = {server: await presented(server) for server in cluster.members}
    await cluster.certs("--force")
    async with asyncio.timeout(TIMEOUT):
        for server in cluster.members:
            if not cluster.is_levee:
                await server.reload("# nats-server does not watch its certificates.")
            while await presented(server) == old[server]:
                await asyncio.sleep(0.5)


async def shared_queue(run):
    """The customers take turns at two running workers, from now on. One of those has a backlog to work off."""
    cluster = run.cluster
    for consumer in ("packing", "mailing"):
        await cluster.levee("option", "set", "ORDERS", "--consumer", consumer, "fair=token:2", user="app")

    async def all_customers_wait():
        lanes = await cluster.levee("lanes", "ORDERS", "mailing", user="app")
        return "3 lanes with a backlog" in lanes and "It is paused." in lanes

    await cluster.api("CONSUMER.PAUSE.ORDERS.mailing", {"pause_until": "2100-01-01T00:00:00Z"})
    await until(all_customers_wait)
    await cluster.api("CONSUMER.PAUSE.ORDERS.mailing", {})


async def rolling_restart(run):
    for server in run.cluster.members:
        await server.stop()
        await run.cluster.start_servers(server)


async def upgrade(run):
    for server in run.cluster.members:
        await server.stop()
        server.binary = LEVEE
        await run.cluster.start_servers(server)
        await run.cluster.levee("upgrade", "status", "--wait", "5m")
    await run.cluster.levee("upgrade", "finalize", "--yes")


async def replaced_server(run):
    server = await run.cluster.leader()
    await server.stop()
    shutil.rmtree(server.store)
    await run.cluster.start_servers(server)


async def moved_stream(run):
    await add_spare(run.cluster)
    await move(run.cluster, "ORDERS", await run.cluster.leader())


async def drain(run):
    """Moves everything off a server, and retires it."""
    cluster = run.cluster
    await add_spare(cluster)
    server = await cluster.leader()
    if cluster.is_levee:
        await cluster.levee("server", "drain", server.name, "--yes")
    else:
        await server.reload("server_tags: ['!jetstream']")
        for stream in (await cluster.api("STREAM.NAMES"))["streams"]:
            await move(cluster, stream, server)
    assert server not in await cluster.holders("ORDERS")
    await server.stop()
    cluster.members.remove(server)
    if cluster.is_levee:
        await cluster.levee("server", "remove", server.name, "--yes")
    else:
        await cluster.api("SERVER.REMOVE", {"peer": server.name}, "ops")


async def add_spare(cluster):
    if not cluster.spare.process:
        await cluster.start_servers(cluster.spare)
        cluster.members.append(cluster.spare)


async def move(cluster, stream, server):
    async def has_moved():
        return server not in await cluster.holders(stream)

    if not await has_moved():
        await cluster.api(f"ACCOUNT.STREAM.MOVE.APP.{stream}", {"server": server.name}, "ops")
        await until(has_moved)


async def kill(run):
    """Each server in turn, so that every part loses its connection and its leader."""
    for server in run.cluster.members:
        await run.settle()
        await server.stop(signal.SIGKILL)
        await asyncio.sleep(RESTART_SECONDS)
        await run.cluster.start_servers(server)


async def lost_quorum(run):
    lost = (await run.cluster.holders("ORDERS"))[:2]
    await asyncio.gather(*(server.stop(signal.SIGKILL) for server in lost))
    await asyncio.sleep(OUTAGE_SECONDS)
    await run.cluster.start_servers(*lost)


async def full_restart(run):
    await asyncio.gather(*(server.stop() for server in run.cluster.members))
    await run.cluster.start_servers(*run.cluster.members)


async def single_replica_restart(run):
    server, *others = await run.cluster.holders("ORDERS")
    assert not others
    await server.stop()
    await asyncio.sleep(RESTART_SECONDS)
    await run.cluster.start_servers(server)


async def restore_to_a_time(run):
    """All streams go back by some seconds, and every reader has seen items that the restore discards."""
    cluster, key = run.cluster, run.cluster.directory / "backup.key"
    key.write_text(secrets.token_hex(32))

    async def backup(command, place, *arguments):
        store = [place, cluster.directory / "backups", "--key-file", key]
        return json.loads(await cluster.levee("backup", command, *store, "--json", *arguments))

    await backup("create", "--to")
    await run.settle()
    kept = {name: len(part.lines) for name, part in run.parts.items()}
    moment = (await cluster.api("STREAM.INFO.ORDERS"))["ts"]
    await run.settle()
    await backup("create", "--to")
    run.caused.add("restore_unfinished")
    report = await backup("restore", "--from", "--until", moment, "--overwrite", "--yes")
    assert {"ORDERS", "KV_prices"} <= {one["stream"] for one in report["plan"] if one["discarded"]}, report
    for name, part in run.parts.items():
        # An old stream may also have stored the item that is still in flight.
        part.unreplicated = range(kept[name], len(part.lines) + 1)
    await run.settle()


# One cluster can go through these in this order. `upgrade` and `single_replica_restart` need one of their own.
MAINTENANCE = [reload, renewed_certificate, rolling_restart, replaced_server, moved_stream, drain]
OUTAGES = [kill, lost_quorum, full_restart]
PLANNED = [*MAINTENANCE, upgrade]
