"""Permissions and advisories that name a partition or its stream, also across servers and accounts."""

import asyncio
import contextlib
import json

import nats
import pytest
from support.brokers import until
from support.harness import STEADY, TIMEOUT

NAKED = "$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED"
ACCOUNTS = """
    accounts {
      SHOP { jetstream: enabled
        users [{ user: shop, password: pw }
          { user: near, password: pw, permissions { publish: ["$JS.API.STREAM.*.A~1", "$JS.API.STREAM.*.P~1"] } }]
        exports [{ stream: "$JS.EVENT.>" }, { service: "$JS.API.>" }] }
      FAR { imports [{ service { account: SHOP, subject: "$JS.API.>" }, to: "shop.>" }]
        users [{ user: far, password: pw, permissions { publish: ["shop.STREAM.*.A~1", "shop.STREAM.*.P~1"] } }] }
      PREFIXED { jetstream: enabled, users [{ user: prefixed, password: pw }]
        imports [{ stream { account: SHOP, subject: "$JS.EVENT.>" }, prefix: shop }] }
      RENAMED { jetstream: enabled, users [{ user: renamed, password: pw }]
        imports [{ stream { account: SHOP, subject: "$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.>" }, to: "naks.>" }] }
      NARROW { jetstream: enabled, users [{ user: narrow, password: pw }]
        imports [{ stream { account: SHOP, subject: "$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.P.*" } }] }
    }
    no_auth_user: shop
"""


@pytest.fixture(scope="module")
def cluster(shared):
    nodes = shared.start(3, top=ACCOUNTS, levee=STEADY)
    nodes[0].create("P", metadata={"levee.partitions": "2"})
    nodes[0].create("A~1")
    return nodes


def connect(node, user, **options):
    return nats.connect(f"nats://{user}:pw@127.0.0.1:{node.port}", **options)


@pytest.mark.parametrize(("user", "api"), [("near", "$JS.API"), ("far", "shop")])
def test_only_the_update_of_a_real_partition_needs_the_permission_for_the_whole_stream(node, user, api):
    plain, partition = (
        json.dumps(node.info(name)["config"] | {"description": user}).encode() for name in ("A~1", "P~1")
    )

    async def update_partition():
        errors = asyncio.Queue()
        async with await connect(node, user, error_cb=errors.put) as client:
            await client.publish(f"{api}.STREAM.UPDATE.P~1", partition)
            return str(await asyncio.wait_for(errors.get(), TIMEOUT))

    assert "permissions violation" in asyncio.run(update_partition())
    assert node.publish(f"{api}.STREAM.UPDATE.A~1", plain, user=user)["config"]["description"] == user
    assert not node.info("P")["config"].get("description")


def test_subscribers_and_streams_get_an_advisory_once_whatever_the_others_subscribe_to(cluster, node):
    captures = {
        "shop": f"{NAKED}.>",
        "prefixed": f"shop.{NAKED}.P.c",
        "renamed": "naks.>",
        "narrow": f"{NAKED}.>",
    }
    filters = [*captures.items(), ("shop", f"{NAKED}.P.c"), ("prefixed", f"shop.{NAKED}.*.c")]
    for user, subject in captures.items():
        node.create("NAKS", subjects=[subject], user=user)
    node.api("CONSUMER.CREATE.P.c", stream_name="P", config={"durable_name": "c", "ack_policy": "explicit"})
    node.publish("P.a")

    async def listen(worker):
        async with contextlib.AsyncExitStack() as stack:
            subscriptions = {}
            for server in cluster:
                for user, subject in filters:
                    client = await stack.enter_async_context(await connect(server, user))
                    for queue in ("", f"group{len(subscriptions)}"):
                        subscriptions[server.name, user, subject, queue] = await client.subscribe(
                            subject, queue
                        )
                    await client.flush()
            count, pulls = 0, await worker.jetstream().pull_subscribe_bind("c", "P")

            async def nak():
                nonlocal count
                count += 1
                (message,) = await pulls.fetch(1, TIMEOUT)
                await worker.request(message.reply, b"-NAK", TIMEOUT)

            # Interest takes a moment to reach the other servers.
            while not all(subscription.pending_msgs for subscription in subscriptions.values()):
                assert count < 200, [key for key, one in subscriptions.items() if not one.pending_msgs]
                await nak()
            await nak()
            await nak()
            for key, subscription in subscriptions.items():
                got = []
                while count not in got:
                    got.append(json.loads((await subscription.next_msg(TIMEOUT)).data)["deliveries"])
                assert got == list(range(got[0], count + 1)), key
            return count

    count = node.with_nats(listen)

    until(lambda: {node.api("STREAM.INFO.NAKS", user)["state"]["messages"] for user in captures} == {count})


def test_the_mark_of_a_repeat_hides_no_other_message(node):
    async def echo(client):
        subscription = await client.subscribe("orders.>")
        await client.publish("orders.a.b.c.d.e", b"seen", headers={"Levee-Repeat": "true"})
        return (await subscription.next_msg(TIMEOUT)).data

    assert node.with_nats(echo) == b"seen"
