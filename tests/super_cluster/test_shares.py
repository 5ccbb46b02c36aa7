"""Shares and counts in a cluster of three servers with clients on each, on Levee and on nats-server."""

import asyncio
import json
import signal

import pytest
from clusters import ACCOUNTS, OPS, join
from support.harness import freeze, until
from traffic import PATIENCE, Api, echo, numbers, send, store, sync

COUNT = 600
KINDS = ["levee", "nats"]
# May join a queue group on `*.*`, and receives no subject that ends with `secret`.
PICKY = "users [{ user: picky, password: pw, permissions { subscribe { deny: '*.secret' } } }, { user: shop,"


@pytest.fixture(scope="module", params=KINDS)
async def trio(request, new_servers):
    """The cluster, whose attribute `edge` is a leaf of its first server."""
    async with new_servers("trio") as servers:
        cluster, (edge,) = servers.cluster("east", request.param, 3), servers.cluster("edge", request.param)
        for node in cluster:
            node.configure(top=f"leafnodes {{ listen: '127.0.0.1:{node.leaf}', no_advertise: true }}")
        cluster.start(gateway=None, jetstream=True, accounts=ACCOUNTS.replace("users [{ user: shop,", PICKY))
        await cluster.ready()
        remote = f"leafnodes {{ remotes: [{{ url: 'nats://shop:pw@127.0.0.1:{cluster[0].leaf}' }}] }}"
        edge.cluster.start(gateway=None, accounts="", top=remote)
        await edge.ready()
        cluster.edge = edge
        yield cluster


async def workers(nodes, subject, senders, user=None, **path):
    """Joins a queue group once for each of `nodes`, and waits until the senders' servers know of that."""
    clients = [await node.client(user) for node in nodes]
    members = [await client.subscribe(subject, "workers") for client in clients]
    for sender in senders:
        await sync(sender, *clients, **path)
    return members


async def assert_even(members, total=COUNT):
    """Takes the members' messages. An even draw misses the margin less than once in a million runs."""
    await until(lambda: sum(member.pending_msgs for member in members) >= total)
    shares = [member.pending_msgs for member in members]
    assert sum(shares) == total
    assert min(shares) >= total / len(members) / 2, shares
    return [await member.next_msg() for member in members for _ in range(member.pending_msgs)]


async def everywhere(cluster):
    return [await node.client() for node in cluster]


async def test_each_member_gets_the_same_share_from_every_server(trio, name):
    senders = await everywhere(trio)
    members = await workers([trio[0], trio[1], trio[2], trio[2], trio[2]], name, senders)

    for sender in senders:
        await send(sender, name, COUNT)
        messages = await assert_even(members)
        assert sorted(int(message.data) for message in messages) == list(range(COUNT))


async def test_the_instances_of_a_service_share_its_requests(trio, name):
    requester, instances = await trio[0].client("partner"), await everywhere(trio)
    served = [await echo(instance, f"price.{name}", "workers") for instance in instances]
    await sync(await trio[0].client(), *instances)

    for number in range(COUNT):
        payload = b"%d" % number
        assert (await requester.request(f"shop.price.{name}", payload, PATIENCE)).data == payload

    shares = [len(requests) for requests in served]
    assert sum(shares) == COUNT
    assert min(shares) >= COUNT / 6, shares


async def test_an_imported_stream_is_shared(trio, name):
    sender = await trio[0].client()
    path = {"published": "feed.probe", "received": "shop.feed.probe"}
    members = await workers(trio, f"shop.feed.{name}", [sender], "partner", **path)

    await send(sender, f"feed.{name}", COUNT)

    await assert_even(members)


async def test_the_messages_of_a_leaf_are_shared(trio, name):
    sender = await trio.edge.client()
    members = await workers(trio, name, [sender])

    await send(sender, name, COUNT)

    await assert_even(members)


@pytest.mark.parametrize("kind", KINDS)
async def test_the_messages_of_another_cluster_are_shared(servers, kind, name):
    east, west = await join(servers.cluster("east", kind, 3), servers.cluster("west", kind))
    sender = await west[0].client()
    members = await workers(east, name, [*await everywhere(east), sender])

    await send(sender, name, COUNT)

    await assert_even(members)
    statistics = [await account_statistics(node) for node in east]
    assert sum(account["received"]["gateways"]["msgs"] for account in statistics) >= COUNT
    assert (await account_statistics(west[0]))["sent"]["gateways"]["msgs"] >= COUNT


async def test_deliveries_republished_messages_and_advisories_are_shared(trio, name):
    senders = await everywhere(trio)
    subjects = f"pushed.{name}", f"copy.{name}", f"$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.{name}.c"
    pushed, republished, advisories = [await workers(trio, subject, senders) for subject in subjects]
    api = Api(senders[0])
    await api.create(name, name, num_replicas=3, republish={"src": name, "dest": subjects[1]})
    await api.create_consumer(name, deliver_subject=subjects[0], deliver_group="workers")

    await asyncio.gather(*(store(senders[0], name) for _ in range(COUNT)))

    await assert_even(republished)
    for message in await assert_even(pushed):
        await message.term()
    await assert_even(advisories)


async def test_pull_workers_take_turns(trio, name):
    clients = await everywhere(trio)
    api = Api(clients[0])
    await api.create(name, name, num_replicas=3)
    await api.create_consumer(name, ack_policy="none")
    inboxes = [await client.subscribe(client.new_inbox()) for client in clients]

    async def waiting():
        return (await api.call(f"CONSUMER.INFO.{name}.c"))["num_waiting"]

    async def all_wait():
        return await waiting() == len(clients)

    for client, inbox in zip(clients, inboxes, strict=True):
        await until(lambda client=client: Api(client).request(f"CONSUMER.INFO.{name}.c"))
        await client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{name}.c", b"%d" % COUNT, inbox.subject)
    await until(all_wait)

    for _ in range(COUNT):
        await store(clients[0], name)

    await assert_even(inboxes)


@pytest.mark.parametrize("trio", ["levee"], indirect=True)
async def test_a_message_reaches_the_only_member_that_may_receive_it(trio, name):
    senders = await everywhere(trio)
    (allowed,) = await workers(trio[:1], f"{name}.*", senders)
    await workers(trio[1:], f"{name}.*", senders, "picky")

    for sender in senders:
        await send(sender, f"{name}.secret", COUNT)
        await until(lambda: allowed.pending_msgs >= COUNT)
        assert sorted(await numbers(allowed)) == list(range(COUNT))


async def account_statistics(node):
    accounts = (await node.report("/accstatz?unused=1"))["account_statz"]
    return next(account for account in accounts if account["acc"] == "SHOP")


async def test_account_statistics_count_the_messages_between_servers(trio, name):
    sender, receivers = await trio[1].client(), [await node.client() for node in (trio[0], trio.edge)]
    subscriptions = [await client.subscribe(name) for client in receivers]
    await sync(sender, *receivers)
    before = await account_statistics(trio[0])

    await send(sender, name, COUNT)
    await until(lambda: all(subscription.pending_msgs == COUNT for subscription in subscriptions))

    after = await account_statistics(trio[0])
    for direction, link, copies in ("received", "routes", 1), ("sent", "leafs", 1), ("sent", None, 2):
        first, last = ((one[direction][link] if link else one[direction])["msgs"] for one in (before, after))
        # The last probes may have been on their way.
        assert copies * COUNT <= last - first < copies * COUNT + COUNT / 2, (direction, link)


async def test_routez_lists_the_subscriptions_of_each_server(trio, name):
    await workers(trio[1:2], name, [await trio[0].client()])
    ops = await trio[0].client("ops")

    def having(routes, field, is_it):
        return [route["remote_name"] for route in routes if any(map(is_it, route.get(field, [])))]

    plain, listed = [(await trio[0].report(path))["routes"] for path in ("/routez", "/routez?subs=1")]
    options = json.dumps({"server_name": trio[0].name, "subscriptions_detail": True}).encode()
    detailed = json.loads((await ops.request("$SYS.REQ.SERVER.PING.ROUTEZ", options, PATIENCE)).data)["data"]

    assert having(plain, "subscriptions_list", name.__eq__) == []
    assert having(listed, "subscriptions_list", name.__eq__) == [trio[1].name]
    assert having(
        detailed["routes"],
        "subscriptions_list_detail",
        lambda one: (one["subject"], one.get("qgroup")) == (name, "workers"),
    ) == [trio[1].name]


async def test_nats_top_lists_leaf_links(trio, name, tmp_path):
    await workers([trio.edge], name, [await trio[0].client()])

    connections = (await trio[0].report("/connz?subs=1&auth=1"))["connections"]
    await trio[0].cli(*OPS, "top", trio[0].name, "--output", str(tmp_path / "top"))

    (link,) = (one for one in connections if one["kind"] == "Leafnode")
    assert (link["name"], link["account"], link.get("type")) == (trio.edge.name, "SHOP", None)
    assert name in link["subscriptions_list"]
    assert len({one["cid"] for one in connections}) == len(connections)
    assert trio.edge.name in (tmp_path / "top").read_text()


async def test_the_members_on_a_server_that_hangs_are_passed_over_before_its_link_closes(servers, name):
    cluster = servers.cluster("east", size=3)
    cluster.start(gateway=None, top="levee { failure_timeout: '3s' }")
    await cluster.ready()
    sender = await cluster[0].client()
    *healthy, _ = await workers(cluster, name, [sender])

    async def loses_nothing():
        await send(sender, name, 60)
        await sync(sender, *cluster[0].clients, *cluster[1].clients)
        return sum([len(await numbers(member)) for member in healthy]) == 60

    freeze(cluster[2])
    await until(loses_nothing)

    assert "disconnected" not in cluster[0].log.read_text()
    cluster[2].process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
async def test_a_server_that_was_paused_passes_on_what_its_clients_have_sent(servers, name, leads):
    cluster = servers.cluster("east", size=3)
    cluster.start(gateway=None, jetstream=True)
    await cluster.ready()
    created = await Api(await cluster[0].client()).create(name, f"{name}.stored", num_replicas=3)
    leader, follower, other = sorted(cluster, key=lambda node: node.name != created["cluster"]["leader"])
    paused = leader if leads else follower
    sender, reader = await paused.client(), await other.client()
    subscription = await reader.subscribe(name)
    await sync(sender, reader)

    async def is_alone():
        return len((await other.report("/routez"))["routes"]) == 1

    freeze(paused)
    await send(sender, name, COUNT)
    await send(sender, f"{name}.stored", COUNT)
    await until(is_alone)
    paused.process.send_signal(signal.SIGCONT)

    await until(lambda: subscription.pending_msgs >= COUNT)
    assert await numbers(subscription) == list(range(COUNT))
    await until(lambda: Api(reader).has(name, COUNT))
    assert await Api(reader).count(name) == COUNT
