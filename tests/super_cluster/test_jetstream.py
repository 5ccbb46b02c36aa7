"""Each cluster has its own JetStream. Publishes, pulls, deliveries and acks cross, and the API does by domain."""

import pytest
from clusters import join
from support.harness import until
from traffic import PATIENCE, Api, send, store, sync, try_request

STREAM_NOT_FOUND = 10059


@pytest.fixture(scope="module")
async def clusters(new_servers):
    async with new_servers("clusters") as servers:
        sizes = {"east": 2, "west": 3, "north": 1}
        yield await join(*(servers.cluster(name, size=size) for name, size in sizes.items()), jetstream=True)


@pytest.fixture
async def east(clusters):
    return Api(await clusters[0][0].client())


@pytest.fixture
async def west(clusters):
    return Api(await clusters[1][0].client())


@pytest.fixture
async def north(clusters):
    return Api(await clusters[2][0].client())


async def announced(cluster, subject, *listeners):
    for node in (node for listener in listeners for node in listener):
        await until(lambda node=node: node.knows(cluster, subject))


@pytest.mark.parametrize("replicas", [1, 3])
async def test_publishes_pulls_and_acks_cross(clusters, west, name, replicas):
    await west.create(name, f"{name}.>", num_replicas=replicas)
    await west.create_consumer(name)

    for seq, node in enumerate([*clusters[0], *clusters[2]], 1):
        api = Api(await node.client())
        ack = await store(api.client, f"{name}.{node.name}", b"order")
        assert (ack["stream"], ack["seq"], ack["domain"]) == (name, seq, "west")

        message = await api.pull(name)
        assert (message.subject, message.data) == (f"{name}.{node.name}", b"order")
        assert (message.metadata.stream, message.metadata.sequence.stream) == (name, seq)
        assert await west.unacked(name) == 1
        await message.ack_sync(PATIENCE)
        await until(lambda: west.settled(name))


async def test_remote_interest_activates_a_push_consumer(east, west, name):
    await west.create(name, f"{name}.>")
    await west.create_consumer(name, deliver_subject=f"deliver.{name}")
    for number in range(10):
        await store(west.client, f"{name}.{number}")

    subscription = await east.client.subscribe(f"deliver.{name}")

    for number in range(10):
        message = await subscription.next_msg(PATIENCE)
        assert (message.subject, message.metadata.num_delivered) == (f"{name}.{number}", 1)
        await message.ack()
    await until(lambda: west.settled(name))


async def test_flow_control_crosses(east, west, name):
    # More than the consumer sends without an answer.
    count, payload = 16, bytes(512 * 1024)
    await west.create(name, name, storage="memory")
    for _ in range(count):
        await store(west.client, name, payload)
    subscription = await east.client.subscribe(f"deliver.{name}")
    config = {"ack_policy": "none", "flow_control": True, "idle_heartbeat": 60 * 10**9}

    await west.create_consumer(name, deliver_subject=subscription.subject, **config)

    received = requests = 0
    while received < count:
        message = await subscription.next_msg(PATIENCE)
        if message.data:
            received += 1
        elif message.reply:
            requests += 1
            await message.respond(b"")
    assert requests > 0


async def test_the_api_is_that_of_the_own_cluster_unless_it_names_a_domain(clusters, east, west, name):
    await Api(east.client, "west").create(name, name)
    await store(east.client, name)

    assert await west.count(name) == 1
    assert (await east.request(f"STREAM.INFO.{name}"))["error"]["err_code"] == STREAM_NOT_FOUND
    for node in [*clusters[0], *clusters[2]]:
        assert await Api(await node.client(), "west").count(name) == 1
    partner = Api(await clusters[0][0].client("partner"), "west")
    assert (await partner.request(f"STREAM.INFO.{name}"))["error"]["err_code"] == STREAM_NOT_FOUND
    assert await try_request(east.client, "$JS.south.API.INFO") is None


async def test_a_bucket_is_reached_by_domain_only(clusters, east, west, name):
    node, command = clusters[0][0], ("--js-domain", "west", "kv")
    await Api(east.client, "west").call("INFO")

    await node.cli(*command, "add", name)
    await node.cli(*command, "put", name, "color", "blue")

    assert (await node.cli(*command, "get", name, "color", "--raw")).strip() == "blue"
    await sync(east.client, west.client)
    assert await try_request(east.client, f"$KV.{name}.color", b"red") is None
    assert await west.count(f"KV_{name}") == 1


async def test_a_bucket_is_not_created_if_another_cluster_has_its_name(clusters, east, west, north, name):
    bucket, keys = f"KV_{name}", f"$KV.{name}.>"
    await west.create(bucket, keys)
    await announced(clusters[1], f"$JS.BUCKET.{bucket}", clusters[0], clusters[2])

    refusal = await east.request(f"STREAM.CREATE.{bucket}", name=bucket, subjects=[keys])

    assert "cluster west has a bucket of this name" in refusal["error"]["description"]
    await north.create(bucket, mirror={"name": bucket, "external": {"api": "$JS.west.API"}})
    await west.create(bucket, keys)


async def test_exactly_one_cluster_stores_a_publish_and_the_own_one_wins(clusters, east, west, north, name):
    for api in (west, north):
        await api.create(name, name)
    await announced(clusters[1], name, clusters[0], clusters[2])
    await announced(clusters[2], name, clusters[0], clusters[1])
    listener = await north.client.subscribe(name)

    async def publish_from(cluster):
        """The domains that have acknowledged ten publishes on each server."""
        domains = set()
        for node in cluster:
            client = await node.client()
            await sync(client, north.client)
            domains |= {(await store(client, name))["domain"] for _ in range(10)}
            await sync(client, west.client, north.client)
        return domains

    assert await publish_from(clusters[1]) == {"west"}
    assert await publish_from(clusters[2]) == {"north"}
    assert (await west.count(name), await north.count(name)) == (30, 10)
    await publish_from(clusters[0])
    assert await west.count(name) + await north.count(name) == listener.pending_msgs == 60


@pytest.mark.parametrize("puller", [0, 2], ids=["has_such_a_stream", "has_none"])
async def test_an_ack_settles_only_its_own_of_two_streams_of_one_name(clusters, east, west, name, puller):
    for api, cluster in zip((east, west), clusters, strict=False):
        await api.create(name, f"{name}.{cluster.name}")
        await api.create_consumer(name)
        await store(api.client, f"{name}.{cluster.name}")
        await announced(cluster, f"{name}.{cluster.name}", *(one for one in clusters if one is not cluster))
    client = await clusters[puller][0].client()
    # Without a domain, the own cluster's stream wins.
    from_east = await Api(client, "east" if puller else None).pull(name)
    from_west = await Api(client, "west").pull(name)
    assert (from_east.subject, from_west.subject) == (f"{name}.east", f"{name}.west")
    assert from_west.reply.startswith("$JS.ACK._.")

    await from_west.ack_sync(PATIENCE)

    await until(lambda: west.settled(name))
    await sync(client, east.client)
    assert await east.unacked(name) == 1
    await from_east.ack_sync(PATIENCE)
    await until(lambda: east.settled(name))


async def test_a_mirror_of_the_same_name_follows_another_cluster(east, west, name):
    await west.create(name, f"{name}.>")
    await store(east.client, f"{name}.before")

    await east.create(name, mirror={"name": name, "external": {"api": "$JS.west.API"}})

    await until(lambda: east.has(name, 1))
    await send(east.client, f"{name}.after", 20)
    await until(lambda: east.has(name, 21))
    copy, original = [await api.call(f"STREAM.MSG.GET.{name}", seq=21) for api in (east, west)]
    assert (copy["message"]["subject"], copy["message"]["time"]) == (
        f"{name}.after",
        original["message"]["time"],
    )
    assert await east.count(name) == await west.count(name) == 21


async def test_a_stream_of_the_importer_stores_what_another_cluster_publishes(clusters, east, name):
    importer = Api(await clusters[1][0].client("partner"))
    await importer.create(name, f"shop.feed.{name}.*")

    async def stored(token):
        info = await importer.call(f"STREAM.INFO.{name}", subjects_filter=">")
        return (info["state"].get("subjects") or {}).get(f"shop.feed.{name}.{token}", 0)

    async def probe(token):
        await east.client.publish(f"feed.{name}.{token}")
        return await stored(token)

    await until(lambda: probe("first"))
    await send(east.client, f"feed.{name}.orders", 20)
    await until(lambda: probe("last"))

    assert await stored("orders") == 20


async def test_an_imported_service_can_be_a_stream_in_another_cluster(clusters, west, name):
    await west.create(name, f"price.{name}")
    await announced(clusters[1], f"price.{name}", clusters[0])

    ack = await store(await clusters[0][0].client("partner"), f"shop.price.{name}")

    assert (ack["stream"], ack["seq"], await west.count(name)) == (name, 1, 1)


async def test_placement_in_another_cluster_is_refused(east, name):
    elsewhere = {"name": name, "subjects": [name], "placement": {"cluster": "west"}}

    created = await east.request(f"STREAM.CREATE.{name}", **elsewhere)
    await east.create(name, name, placement={"cluster": "east"})
    updated = await east.request(f"STREAM.UPDATE.{name}", **elsewhere)

    for refusal in (created, updated):
        assert "levee site switchover" in refusal["error"]["description"]


@pytest.mark.parametrize("way", ["republish", "deliver_subject"])
async def test_what_a_stream_sends_is_no_request_to_another_api(clusters, east, west, name, way):
    await west.create(name, name)
    await store(west.client, name)
    remotes = [Api(await node.client(), "west") for node in clusters[0]]
    for remote in remotes:
        await remote.call("INFO")
    purge, source = f"$JS.west.API.STREAM.PURGE.{name}", f"{name}-source"
    witness = await east.client.subscribe(purge)
    for remote in remotes:
        await sync(remote.client, east.client)

    if way == "republish":
        config = {"name": source, "subjects": [source], "republish": {"src": source, "dest": purge}}
        response = await east.request(f"STREAM.CREATE.{source}", **config)
    else:
        await east.create(source, source)
        config = {"durable_name": "c", "ack_policy": "explicit", "deliver_subject": purge}
        response = await east.request(f"CONSUMER.CREATE.{source}.c", stream_name=source, config=config)
    # Refusing the configuration is as good.
    if "error" not in response:
        await store(east.client, source, b"{}")
        await witness.next_msg(PATIENCE)

    # One of these follows the stream's message on its connection.
    assert [await remote.count(name) for remote in remotes] == [1, 1]


async def test_a_cluster_that_is_gone_is_reported_and_blocks_no_other(servers, name):
    (survivor,), lost = await join(servers.cluster("east"), servers.cluster("west"), jetstream=True)
    api, subscriber = Api(await survivor.client()), await lost[0].client()
    label = 'remote_cluster="west"'

    async def totals(node, direction, label):
        metrics = [f"levee_cluster_gateway_{direction}_{unit}_total" for unit in ("msgs", "bytes")]
        return [(await node.samples(metric))[label] for metric in metrics]

    await subscriber.subscribe(name)
    await sync(api.client, subscriber)
    for _ in range(100):
        await api.client.publish(name, bytes(1000))
    await sync(api.client, subscriber)
    sent, received = (
        await totals(survivor, "sent", label),
        await totals(lost[0], "received", 'remote_cluster="east"'),
    )
    for messages, size in (sent, received):
        assert messages >= 100 and size >= 100_000
    assert (await totals(survivor, "received", label))[1] < 100_000
    assert await survivor.samples("levee_cluster_gateway_up") == {label: 1}

    lost.kill()

    await api.create(name, name)
    await api.create_consumer(name)
    await store(api.client, name)
    await api.pull(name)
    (problem,) = await until(lambda: survivor.problems("cluster_gateway_down"))
    assert problem["remote_cluster"] == "west"
    assert await survivor.samples("levee_cluster_gateway_up") == {label: 0}
    # The counters outlive the connection.
    assert (await totals(survivor, "sent", label))[0] >= sent[0]
