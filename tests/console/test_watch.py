"""Watches of core subjects: who may have one, and their bounds."""

import pytest
from nats.errors import NoRespondersError
from nats.errors import TimeoutError as NoResponse
from servers import ACCOUNTS
from support.harness import until


async def watch(api, subject, expect=200):
    return (await api.post("watch", {"subject": subject}, expect)).get("id")


async def received(api, id, count):
    """A poll from the start, once the watch has received that many messages."""

    async def poll():
        page = await api.get("watch", id=id)
        return page["received"] >= count and page

    return await until(poll)


async def test_a_watch_has_the_account_and_the_current_permissions_of_its_user(secured, nats):
    ann, clerk, bob = [await secured.login(user) for user in ["ann", "clerk", "bob"]]
    await watch(clerk, "orders.secret", expect=403)
    id = await watch(clerk, "orders.*")
    for user, subject in [("bob", "orders.bank"), ("ann", "orders.secret"), ("ann", "orders.public")]:
        client = await nats(secured, user)
        await client.publish(subject)
        await client.flush()

    page = await received(clerk, id, 1)

    assert (page["received"], [message["subject"] for message in page["messages"]]) == (1, ["orders.public"])
    for other in [ann, bob]:
        await other.get("watch", id=id, expect=404)
        await other.request("DELETE", "watch", id=id, expect=404)
    await secured.reload(top=ACCOUNTS.replace('deny: "orders.secret"', 'deny: "orders.>"'))
    await clerk.get("watch", id=id, expect=403)
    await clerk.get("watch", id=id, expect=404)


async def test_a_watch_keeps_the_newest_messages_and_counts_the_rest(node, nats):
    client, id = await nats(node), await watch(node.api, "a")
    for number in range(1, 1000):
        await client.publish("a", str(number).encode())
    await client.publish("a", b"x" * 100_000)

    page = await received(node.api, id, 1000)

    first, last = page["messages"][0], page["messages"][-1]
    assert (page["skipped"], len(page["messages"]), first["seq"], first["data"]) == (800, 200, 801, "801")
    assert (last["size"], last["truncated"], len(last["data"])) == (100_000, True, 16 << 10)
    rest = await node.api.get("watch", id=id, after=999)
    assert (rest["skipped"], rest["messages"]) == (0, [last])


async def test_watches_are_limited_and_an_ended_one_is_no_subscriber(secured, nats):
    ann, client = await secured.login("ann"), await nats(secured, "ann")
    ids = [await watch(ann, f"a.{number}") for number in range(8)]
    await watch(ann, "b", expect=429)
    await watch(await secured.login("bob"), "b")
    with pytest.raises(NoResponse):
        await client.request("a.0", timeout=0.05)

    await ann.request("DELETE", "watch", id=ids[0], expect=204)

    async def has_room():
        return (await ann.request("POST", "watch", {"subject": "b"})).status == 200

    await until(has_room)
    with pytest.raises(NoRespondersError):
        await client.request("a.0", timeout=60)
