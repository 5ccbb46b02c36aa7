"""The same scenarios on nats-server alone, on Levee alone, and with either between two clusters of the other."""

import itertools
import json
import re
from dataclasses import dataclass

import pytest
from clusters import OPS, Cluster, Node, meshed
from support.harness import until
from traffic import PATIENCE, echo, numbers, send, sync, try_request, unique

COUNT = 20
ALL = list(range(COUNT))
LAYOUTS = {
    "nats_only": ("nats", "nats", "nats"),
    "levee_only": ("levee", "levee", "levee"),
    "levee_to_nats": ("levee", "nats", "levee"),
    "nats_to_levee": ("nats", "levee", "nats"),
}


@dataclass
class Mesh:
    """East and west have two servers and a leaf each, and list each other. North lists only east."""

    east: Cluster
    west: Cluster
    north: Cluster
    east_leaf: Node
    west_leaf: Node

    @property
    def nodes(self):
        return [*self.east, *self.west, *self.north]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(name, marks=() if name.startswith("levee") else pytest.mark.slow) for name in LAYOUTS
    ],
)
async def mesh(request, new_servers):
    async with new_servers("mesh") as servers:
        east, west, north = map(servers.cluster, ("east", "west", "north"), LAYOUTS[request.param], (2, 2, 1))
        settings = {"gateway": "authorization { user: gw, password: pw }", "login": "gw:pw@"}
        for hub in (east, west):
            for node in hub:
                node.configure(top=f"leafnodes {{ listen: '127.0.0.1:{node.leaf}' }}")
            hub.start(dials=[east, west], **settings)
        north.start(dials=[east], **settings)
        leaves = []
        for hub in (east, west):
            await hub.ready()
            urls = json.dumps([f"nats://shop:pw@127.0.0.1:{node.leaf}" for node in hub])
            leaf = servers.cluster(f"{hub.name}-leaf", hub.kind)
            leaf.start(gateway=None, accounts="", top=f"leafnodes {{ remotes: [{{ urls: {urls} }}] }}")
            leaves += leaf
        await meshed(east, west, north)
        for leaf in leaves:
            await leaf.ready()
        yield Mesh(east, west, north, *leaves)


async def connect(*nodes, user=None):
    return [await node.client(user) for node in nodes]


async def subscribe(clients, subject, queue=""):
    return [await client.subscribe(subject, queue) for client in clients]


async def deliveries(publisher, subject, clients, subscriptions, **path):
    """What each subscription gets of `COUNT` messages. `path` goes to `sync`."""
    await sync(publisher, *clients, **path)
    await send(publisher, subject, COUNT)
    await sync(publisher, *clients, **path)
    return [await numbers(subscription) for subscription in subscriptions]


def together(shares):
    return sorted(itertools.chain(*shares))


async def test_every_subscriber_gets_a_message_once_and_in_order(mesh, name):
    clients = await connect(*mesh.nodes, mesh.east_leaf, mesh.west_leaf)
    subscriptions = await subscribe(clients, f"{name}.a") + await subscribe(clients, f"{name}.*")

    for publisher in clients:
        assert await deliveries(publisher, f"{name}.a", clients, subscriptions) == [ALL] * len(subscriptions)


async def test_a_message_of_the_largest_size_crosses(mesh, name):
    publisher, subscriber = await connect(mesh.east[0], mesh.west[0])
    subscription = await subscriber.subscribe(name)
    await sync(publisher, subscriber)
    payload = b"RMSG \r\n\0" * (publisher.max_payload // 8)

    await publisher.publish(name, payload)

    assert (await subscription.next_msg(PATIENCE)).data == payload


async def test_accounts_are_isolated(mesh, name):
    users = ("shop", "partner", "ops")
    subscribers = [await mesh.west[0].client(user) for user in users]
    subscriptions = await subscribe(subscribers, name)

    for count, (user, subscriber) in enumerate(zip(users, subscribers, strict=True), 1):
        publisher = await mesh.east[0].client(user)
        await sync(publisher, subscriber)
        await send(publisher, name, count)
        await sync(publisher, subscriber)

    assert [await numbers(subscription) for subscription in subscriptions] == [[0], [0, 1], [0, 1, 2]]


async def test_a_response_reaches_an_inbox_that_was_just_subscribed(mesh):
    # With every pair, some requesters and responders are not on the server that the other cluster has dialed.
    for here, there in itertools.product([*mesh.east, mesh.east_leaf], [*mesh.west, mesh.west_leaf]):
        requester, responder = await connect(here, there)
        service, inboxes = unique(), [f"_INBOX.{unique()}" for _ in range(5)]
        requests = await echo(responder, service)
        await sync(requester, responder)
        await sync(responder, requester)

        for inbox in inboxes:
            subscription = await requester.subscribe(inbox, max_msgs=1)
            await requester.publish(service, inbox.encode(), inbox)
            response = await subscription.next_msg(PATIENCE)
            assert (response.subject, response.data) == (inbox, inbox.encode())

        assert [request.reply for request in requests] == inboxes


async def test_a_request_has_no_responders_only_if_no_cluster_has_interest(mesh, name):
    async def respond(message):
        await message.respond(b"here")

    requester, responder = await connect(mesh.east[0], mesh.west[1])
    assert await try_request(requester, name) is None

    subscription = await responder.subscribe(name, cb=respond)
    await sync(requester, responder)
    assert (await try_request(requester, name)).data == b"here"

    await subscription.unsubscribe()
    await sync(requester, responder)
    assert await try_request(requester, name) is None


async def test_a_client_may_not_publish_to_a_routed_reply_subject(mesh):
    client = await mesh.east[0].client()

    await client.publish("_GR_.abcdef.abcdef.inbox")

    assert "permissions violation" in str(await until(lambda: client.last_error)).lower()


async def test_a_local_queue_member_wins_until_the_last_one_leaves(mesh, name):
    publisher = await mesh.east[0].client()
    clients = await connect(*mesh.nodes)
    members = await subscribe(clients, name, "workers")

    for _ in mesh.east:
        *local, west1, west2, north = await deliveries(publisher, name, clients, members)
        assert (together(local), west1, west2, north) == (ALL, [], [], [])
        await members.pop(0).unsubscribe()

    assert together(await deliveries(publisher, name, clients, members)) == ALL
    # Whichever cluster is nearer, the other one takes over.
    await members.pop().unsubscribe()
    assert together(await deliveries(publisher, name, clients, members)) == ALL


async def test_a_cluster_serves_only_the_queue_groups_that_were_left_to_it(mesh, name):
    publisher, *clients = await connect(mesh.east[0], mesh.east[1], *mesh.west, *mesh.north)
    remote = clients[1:]
    plain, served = await subscribe(remote, name), await subscribe(clients, name, "served")
    left = await subscribe(remote, name, "left")

    assert await deliveries(publisher, name, clients, plain + served) == [ALL] * 4 + [[]] * 3
    assert together([await numbers(member) for member in left]) == ALL


async def test_a_queue_group_spans_leaves(mesh, name):
    clients = await connect(mesh.west_leaf, *mesh.north)
    members = await subscribe(clients, name, "workers")
    publishers = await connect(*mesh.east, mesh.east_leaf)

    for publisher in publishers:
        assert together(await deliveries(publisher, name, clients, members)) == ALL
    await members.pop().unsubscribe()
    for publisher in publishers:
        assert await deliveries(publisher, name, clients, members) == [ALL]


IMPORTED = {"published": "feed.probe", "received": "shop.feed.probe"}


@pytest.mark.parametrize("exporter_subscribes", [False, True])
async def test_an_imported_message_arrives_once(mesh, name, exporter_subscribes):
    importers = await connect(*mesh.nodes, user="partner")
    exporters = await connect(*mesh.nodes) if exporter_subscribes else []
    imported = await subscribe(importers, f"shop.feed.{name}")
    own = await subscribe(exporters, f"feed.{name}")

    for publisher in await connect(mesh.east[0], mesh.west[0], mesh.east_leaf):
        await sync(publisher, *exporters)
        assert await deliveries(publisher, f"feed.{name}", importers, imported, **IMPORTED) == [ALL] * 5
        await sync(publisher, *exporters)
        assert [await numbers(subscription) for subscription in own] == [ALL] * len(own)


async def test_a_queue_group_of_the_importer_gets_a_message_once(mesh, name):
    publisher = await mesh.east[0].client()
    importers = await connect(mesh.east[0], *mesh.west, *mesh.north, user="partner")
    members = await subscribe(importers, f"shop.feed.{name}", "workers")

    assert await deliveries(publisher, f"feed.{name}", importers, members, **IMPORTED) == [ALL, [], [], []]
    await members.pop(0).unsubscribe()
    assert together(await deliveries(publisher, f"feed.{name}", importers, members, **IMPORTED)) == ALL


@pytest.mark.parametrize("queue", ["", "workers"], ids=["plain", "queue"])
async def test_an_imported_service_answers_once_from_either_side(mesh, queue):
    for here, there in itertools.permutations([mesh.east[0], mesh.west[1]]):
        requester, neighbor, responder = await here.client("partner"), *await connect(here, there)
        service, payloads = f"price.{unique()}", [b"%d" % number for number in range(10)]
        requests = await echo(responder, service, queue)
        await sync(neighbor, responder)

        assert [
            (await requester.request(f"shop.{service}", one, PATIENCE)).data for one in payloads
        ] == payloads

        await sync(neighbor, responder)
        assert [request.data for request in requests] == payloads


async def test_clusters_that_do_not_list_each_other_connect_by_gossip(mesh):
    async def configured(node):
        remotes = (await node.report("/gatewayz"))["outbound_gateways"]
        return {name: remote["configured"] for name, remote in remotes.items()}

    assert await configured(mesh.north[0]) == {"east": True, "west": False}
    for node in mesh.west:
        assert await configured(node) == {"east": True, "north": False}


async def test_gatewayz_lists_connections_and_interest(mesh, name):
    node = mesh.east[0]
    publisher, subscriber = await connect(node, mesh.west[0])
    subscription = await subscriber.subscribe(name)
    await subscriber.subscribe(f"{name}.jobs", "workers")
    before = (await node.outbound())["west"]
    await deliveries(publisher, name, [subscriber], [subscription])

    report = await node.report("/gatewayz")
    assert (report["name"], report["host"], report["port"]) == ("east", "127.0.0.1", node.gateway)
    assert set(report["outbound_gateways"]) == {"west", "north"}
    west = report["outbound_gateways"]["west"]
    assert "accounts" not in west
    assert west["connection"]["port"] in [other.gateway for other in mesh.west]
    assert west["connection"]["out_msgs"] >= before["out_msgs"] + COUNT
    assert west["connection"]["out_bytes"] >= before["out_bytes"] + COUNT
    inbound = [(await other.report("/gatewayz"))["inbound_gateways"].get("east", []) for other in mesh.west]
    accepted = [remote["connection"] for remote in itertools.chain(*inbound)]
    assert len(accepted) == len(mesh.east)
    assert max(connection["in_msgs"] for connection in accepted) >= COUNT

    async def accounts(query):
        remotes = (await node.report(f"/gatewayz?gw_name=west&{query}"))["outbound_gateways"]
        assert set(remotes) == {"west"}
        return {account["name"]: account for account in remotes["west"]["accounts"]}

    assert "subscriptions_list" not in (await accounts("accs=1"))["SHOP"]
    assert set(await accounts("acc_name=SHOP")) == {"SHOP"}
    listed = await accounts("accs=1&subs=1")
    assert {"SHOP", "OPS"} <= set(listed)
    shop = listed["SHOP"]
    assert shop["interest_mode"] == "Interest-Only"
    assert {name, f"{name}.jobs"} <= set(shop["subscriptions_list"])
    assert shop["num_subs"] >= 2 and shop["num_queue_subs"] >= 1
    # A cluster does not pass on the interest of another.
    assert not await node.knows(mesh.north, name)


async def test_varz_has_the_settings_without_passwords(mesh):
    node = mesh.east[0]

    gateway = (await node.report("/varz"))["gateway"]

    assert (gateway["name"], gateway["host"], gateway["port"]) == ("east", "127.0.0.1", node.gateway)
    (west,) = [remote for remote in gateway["gateways"] if remote["name"] == "west"]
    assert sorted(west["urls"]) == sorted(f"127.0.0.1:{other.gateway}" for other in mesh.west)


async def test_the_system_account_reports_on_all_clusters(mesh):
    node, count = mesh.east[0], str(len(mesh.nodes))
    await sync(await node.client("ops"), *await connect(*mesh.nodes, user="ops"))

    listed = json.loads(await node.cli(*OPS, "server", "list", count, "--json"))
    report = await node.cli(*OPS, "server", "report", "gateways", count)

    gateways = {row["server"]["name"]: {one["name"] for one in row["statsz"]["gateways"]} for row in listed}
    assert gateways == {other.name: {"east", "west", "north"} - {other.cluster.name} for other in mesh.nodes}
    assert {row["server"]["cluster"] for row in listed} == {"east", "west", "north"}
    for other in mesh.nodes:
        assert re.search(rf"{other.name}\W+{other.cluster.name}\W+{other.gateway}\b", report), report


async def test_a_cluster_is_dialed_again_when_a_server_dies(mesh, name):
    port = (await mesh.east[0].outbound())["west"]["port"]
    victim, survivor = sorted(mesh.west, key=lambda node: node.gateway != port)
    publisher, subscriber = await connect(mesh.east[0], survivor)
    subscription = await subscriber.subscribe(name)
    await sync(publisher, subscriber)

    victim.kill()

    assert await deliveries(publisher, name, [subscriber], [subscription]) == [ALL]
    assert (await mesh.east[0].outbound())["west"]["port"] == survivor.gateway

    victim.start()
    await meshed(mesh.east, mesh.west, mesh.north)
    returned, northerner = await connect(victim, *mesh.north)
    await sync(returned, publisher, northerner)
    await sync(northerner, returned)
