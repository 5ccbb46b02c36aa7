"""Levee beside nats-server's JetStream, and the manual's steps for moving one cluster at a time."""

import pytest
from clusters import OPS, meshed
from support.harness import until
from traffic import PATIENCE, Api, echo, store, sync


async def meta_group(node):
    return (await node.report("/jsz")).get("meta_cluster", {})


async def is_led(node, size):
    group = await meta_group(node)
    return group.get("leader") and group["cluster_size"] == size


async def test_one_cluster_moves_to_levee_while_the_other_keeps_working(established):
    servers, old, rest = established
    await meshed(old, rest)
    await until(lambda: is_led(rest[0], 4))
    source, other = Api(await old[0].client()), Api(await rest[0].client())

    async def is_created():
        """Placement fails until the meta leader has heard of the servers."""
        config = {"name": "ORDERS", "subjects": ["orders.>"], "placement": {"cluster": "old"}}
        return "error" not in await source.request("STREAM.CREATE.ORDERS", **config)

    await until(is_created)
    await source.create_consumer("ORDERS")

    # 1. Add a Levee cluster under a new name.
    new = servers.cluster("new")
    new.start(dials=[old, rest], jetstream=True)
    await meshed(old, rest, new)
    target = Api(await new[0].client())

    # 2. Move the clients of core NATS. They can also publish to the old streams, and pull from them.
    await echo(target.client, "service")
    for api in (source, other):
        await sync(api.client, target.client)
        await sync(target.client, api.client)
        await api.client.request("service", timeout=PATIENCE)
    for seq, api in enumerate((target, source, other), 1):
        assert (await store(api.client, f"orders.{seq}"))["seq"] == seq
    message = await target.pull("ORDERS")
    assert message.subject == "orders.1"
    await message.ack_sync(PATIENCE)
    assert await is_led(rest[0], 4)

    # 3. Move the streams, and take the subjects from the old ones.
    flags = ("--stream", "ORDERS", "--cutover", "--yes", "--idle", "200ms", "--no-context")
    await new[0].levee("migrate", "--from", old[0].nats_url, *flags)
    config = (await source.call("STREAM.INFO.ORDERS"))["config"]
    await source.call("STREAM.UPDATE.ORDERS", **config | {"subjects": ["moved"]})

    async def is_moved():
        routed = [await node.knows(new, "orders.>") for node in (*old, *rest)]
        return all(routed) and not any([await node.knows(old, "orders.>") for node in (*rest, *new)])

    await until(is_moved)
    await sync(source.client, await old[1].client())
    for seq, api in enumerate((target, source, other), 4):
        ack = await store(api.client, f"orders.{seq}")
        assert (ack["domain"], ack["seq"]) == ("new", seq)
    assert (await source.count("ORDERS"), await target.count("ORDERS")) == (3, 6)
    await source.call("STREAM.DELETE.ORDERS")

    # 4. Remove the old servers from the meta group, and then stop them. The other two alone have no quorum of four.
    if (await meta_group(rest[0]))["leader"].startswith("old"):
        await Api(await rest[0].client("ops")).call("META.LEADER.STEPDOWN", placement={"cluster": "rest"})

    async def is_led_by_rest():
        leaders = {(await meta_group(node)).get("leader", "") for node in rest}
        return len(leaders) == 1 and leaders.pop().startswith("rest")

    await until(is_led_by_rest)
    for size, node in zip((3, 2), old, strict=True):
        await rest[0].cli(*OPS, "server", "cluster", "peer-remove", "--force", node.name)
        await until(lambda size=size: is_led(rest[0], size))
    old.kill()

    await other.create("AFTER", "after", placement={"cluster": "rest"})
    assert (await store(target.client, "after"))["stream"] == "AFTER"
    assert (await store(other.client, "orders.7"))["seq"] == 7
    message = await other.pull("ORDERS")
    assert message.subject == "orders.2"
    await message.ack_sync(PATIENCE)
    await until(lambda: target.settled("ORDERS"))


@pytest.mark.slow
async def test_a_new_nats_server_cluster_elects_a_meta_leader_although_it_lists_levee(newcomer):
    east, west = newcomer

    await until(lambda: is_led(west[0], len(west)))

    await meshed(east, west)
    await Api(await west[0].client()).create("ORDERS", "orders")
    assert (await store(await east[0].client(), "orders"))["stream"] == "ORDERS"


async def test_pulls_and_acks_for_a_nats_server_consumer_do_not_reach_its_namesake(newcomer, name):
    east, west = newcomer
    await until(lambda: is_led(west[0], len(west)))
    await meshed(east, west)
    levee, other = Api(await east[0].client()), Api(await west[0].client())
    for api, subject in ((levee, f"{name}.levee"), (other, f"{name}.other")):
        await api.create(name, subject, retention="workqueue")
        await api.create_consumer(name)
        for _ in range(3):
            await store(api.client, subject)
    await levee.pull(name)
    for node in east:
        await until(lambda node=node: node.knows(west, f"$JS.API.CONSUMER.MSG.NEXT.{name}.c"))
    await sync(other.client, levee.client)

    for _ in range(3):
        message = await other.pull(name)
        assert message.subject == f"{name}.other"
        await message.ack_sync(PATIENCE)

    await sync(other.client, levee.client)
    assert (await levee.count(name), await levee.unacked(name)) == (3, 1)
