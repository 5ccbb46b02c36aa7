"""What happens to a release while the shop runs. Each scenario leaves three ready pods."""

import os
import re

import node
from node import kubectl, poll
from shop.cluster import execute

PODS = ["nats-0", "nats-1", "nats-2"]
# One and a half times the pods' memory limit. The publishers send all of it without waiting for a PubAck.
LOAD_MESSAGES, LOAD_MESSAGE_BYTES = 49_152, 16_384
SLOW_SYNC_MILLISECONDS = 1000


async def install(run):
    assert "is healthy: 3 of 3 servers online" in await run.cluster.operate("status")


async def changed_config_map(run):
    release = run.cluster
    before = await addresses(release)
    await release.upgrade("config.merge.max_connections=1000")

    async def have_reloaded():
        return {(await release.monitor(pod, "/varz"))["max_connections"] for pod in PODS} == {1000}

    await poll(have_reloaded)
    await release.upgrade("config.merge.max_conections=2000")

    async def have_refused():
        status = await run.next_status()
        return sum("unknown field" in cause for cause in status.causes("reload_failed")) == len(PODS)

    await poll(have_refused)
    await execute("helm", "rollback", "nats")
    await run.ended("reload_failed")
    assert await addresses(release) == before


async def rollout_restart(run):
    before = await addresses(run.cluster)
    await kubectl("rollout", "restart", "statefulset/nats")
    await run.cluster.rolled_out()
    assert not before & await addresses(run.cluster)


async def upgrade(run):
    release = run.cluster

    async def level():
        return int(re.search(r"Feature level: (\d+)", await release.levee("upgrade", "status"))[1])

    before = await level()
    await release.upgrade("container.image.tag=nats-server")
    await release.operate("upgrade", "status", "--wait", "5m")
    assert await level() == before
    await release.operate("upgrade", "finalize", "--yes")


async def deleted_pod(run):
    await run.cluster.delete(await run.cluster.leader())


async def all_pods_deleted(run):
    release = run.cluster
    before = await addresses(release)

    async def are_cached():
        return set((await execute("getent", "hosts", *names, check=False)).split()[::2]) == before

    # CoreDNS keeps what it has answered, so the new pods will get these addresses.
    names = [f"{pod}.nats-headless" for pod in PODS]
    await poll(are_cached)
    await release.delete(*PODS, crash=True)
    assert not before & await addresses(release)


async def lost_volume(run):
    release = run.cluster
    pod = await release.leader()

    async def volume():
        return (await node.get("pvc", f"nats-js-{pod}"))["spec"]["volumeName"]

    lost = await volume()
    await node.add_volumes(1)
    await kubectl("delete", "pvc", f"nats-js-{pod}", "--wait=false")
    await release.delete(pod)
    assert await volume() != lost
    assert "ORDERS" in await streams_of(release, pod)


async def scaling(run):
    release = run.cluster
    await node.add_volumes(2)
    await release.upgrade("config.cluster.replicas=5")
    await release.operate("rebalance", "--yes")
    assert "is healthy: 5 of 5 servers online" in await release.operate("status")
    assert await streams_of(release, "nats-3") and await streams_of(release, "nats-4")
    # Meanwhile the new servers get leaderships, and then most likely some of its clients.
    await release.delete("nats-2")

    for last in (4, 3):
        await release.operate("server", "drain", f"nats-{last}", "--yes")
        await release.upgrade(f"config.cluster.replicas={last}")
        await kubectl("wait", "--for=delete", f"pod/nats-{last}", "--timeout=2m")
        await release.operate("server", "remove", f"nats-{last}", "--yes")
        await kubectl("delete", "pvc", f"nats-js-nats-{last}")
    assert "is healthy: 3 of 3 servers online" in await release.operate("status")


async def load_at_the_memory_limit(run):
    """`values.yaml` sets the limit, and the kubelet would restart a server that exceeds it."""
    release = run.cluster

    async def bench(*arguments):
        program = [os.environ["LEVEE_NATS_CLI"], "--no-context", "-s", release.urls(), "--timeout=2m"]
        amount = [f"--msgs={LOAD_MESSAGES}", f"--size={LOAD_MESSAGE_BYTES}"]
        await execute(*program, "bench", "js", *arguments, "--stream=LOAD", *amount, "--no-progress")

    for storage in ("file", "memory"):
        config = {"name": "LOAD", "subjects": ["load"], "num_replicas": 3, "storage": storage}
        await release.api("STREAM.CREATE.LOAD", config)
        await bench("pub", "async", "load", "--clients=32", "--batch=2000")
        assert (await release.api("STREAM.INFO.LOAD"))["state"]["messages"] == LOAD_MESSAGES
        await bench("ordered", "--clients=2")
        await release.api("STREAM.DELETE.LOAD")
    for pod in PODS:
        files = [f"/sys/fs/cgroup/memory/memory.{name}_in_bytes" for name in ("limit", "max_usage")]
        limit, peak = (int(text) >> 20 for text in (await release.in_pod(pod, "cat", *files)).split())
        print(f"{pod} has used up to {peak} of {limit} MiB, the page cache included")
        assert limit == 512


async def slow_volume(run):
    """The pod must pass every probe while it runs, and start on that volume too."""
    release = run.cluster
    pod = await release.leader()
    await release.in_pod(pod, "sh", "-c", f"echo {SLOW_SYNC_MILLISECONDS} >/data/slow")
    before = await probes(release, pod)

    async def has_handed_over():
        return await release.leader() != pod

    async def was_probed():
        now = await probes(release, pod)
        return now.get(("Liveness", "successful"), 0) > before.get(("Liveness", "successful"), 0) + 1 and now

    await poll(has_handed_over)
    after = await poll(was_probed)
    for probe in ("Liveness", "Readiness"):
        assert after.get((probe, "failed")) == before.get((probe, "failed"))
    await release.delete(pod)
    await release.in_pod(pod, "rm", "/data/slow")


PLANNED = [install, changed_config_map, rollout_restart, upgrade, deleted_pod, lost_volume, scaling]


async def check_orders(run):
    """The shop's readers may have got an order before it was lost, so this counts what is still stored."""
    acknowledged = len(run.parts["checkout"].lines)
    state = (await run.cluster.api("STREAM.INFO.ORDERS"))["state"]
    assert state["messages"] == state["last_seq"] >= acknowledged


async def addresses(release):
    return {pod["status"]["podIP"] for pod in (await release.pods()).values()}


async def streams_of(release, pod):
    accounts = (await release.monitor(pod, "/jsz?streams=true")).get("account_details", [])
    return [stream["name"] for account in accounts for stream in account.get("stream_detail", [])]


async def probes(release, pod):
    """The kubelet's counts, by the type of the probe and its result."""
    uid = (await release.pods())[pod]["metadata"]["uid"]
    metrics = await kubectl("get", "--raw", "/api/v1/nodes/node/proxy/metrics/probes")
    pattern = rf'^prober_probe_total.*pod_uid="{uid}",probe_type="(\w+)",result="(\w+)"}} (\d+)$'
    return {
        (probe, result): int(count) for probe, result, count in re.findall(pattern, metrics, re.MULTILINE)
    }
