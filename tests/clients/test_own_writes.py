"""A client's requests see its earlier writes, and its purges remove what it means and nothing else."""

import json

import aiohttp
import pytest
from support.harness import TIMEOUT, Node
from test_pulls import LONG, insist, only_on, pull, receive, servers  # noqa: F401

ROLLUP_FAILED, PURGE_FAILED = 10111, 10110
USERS = """
    no_auth_user: admin
    authorization { users: [
      { user: admin, password: pw }
      { user: clerk, password: pw, permissions: { publish: {
          allow: ['$JS.API.>', '$KV.b.user.*', '$KV.b.cart.*'], deny: ['$KV.b.user.root'] } } }
    ] }
"""


@pytest.fixture
async def node(tmp_path):
    async with aiohttp.ClientSession() as http:
        node = Node(tmp_path, "n1", http)
        node.configure([node], top=USERS)
        node.start()
        try:
            await node.ready()
            yield node
        finally:
            node.kill()


async def ask(client, subject, **body):
    request = json.dumps(body).encode() if body else b""
    return json.loads((await client.request(f"$JS.API.{subject}", request, TIMEOUT)).data)


@pytest.mark.parametrize("holder", [0, 1], ids=["led here", "led elsewhere"])
async def test_requests_see_the_plain_publishes_of_their_connection(servers, holder):  # noqa: F811
    client, config = servers.client, only_on(servers.nodes[holder], name="S", allow_direct=True)
    await insist(servers.nodes[0], "STREAM.CREATE.S", config)
    await client.jetstream(timeout=TIMEOUT).publish("S", b"")
    await ask(client, "STREAM.PURGE.S")

    for turn in range(20):
        await client.publish("S", b"first")
        assert (await ask(client, "STREAM.INFO.S"))["state"]["messages"] == 1
        await client.publish("S", b"second")
        assert (await client.request("$JS.API.DIRECT.GET.S.S", b"", TIMEOUT)).data == b"second"
        await client.publish("S", b"third")
        assert (await ask(client, "STREAM.MSG.GET.S", last_by_subj="S"))["message"]["seq"] == 5 * turn + 4
        await client.publish("S", b"fourth")
        consumer = await ask(client, f"CONSUMER.CREATE.S.c{turn}", stream_name="S", config={})
        assert consumer["num_pending"] == 4
        await client.publish("S", b"fifth")
        assert (await ask(client, "STREAM.PURGE.S"))["purged"] == 5


async def test_an_info_sees_the_plain_publishes_to_all_partitions(servers):  # noqa: F811
    config = {"name": "P", "subjects": ["p.*"], "metadata": {"levee.partitions": "3"}}
    await insist(servers.nodes[0], "STREAM.CREATE.P", config)
    for key in range(12):
        await servers.client.jetstream(timeout=TIMEOUT).publish(f"p.{key}", b"")

    for key in range(12):
        await servers.client.publish(f"p.{key}", b"")
        assert (await ask(servers.client, "STREAM.INFO.P"))["state"]["messages"] == 13 + key


async def test_a_no_wait_pull_with_heartbeats_ends_at_max_ack_pending(servers):  # noqa: F811
    await servers.create(max_ack_pending=1)
    await servers.store(1, 2)

    inbox = await pull(servers.client, batch=2, no_wait=True, expires=LONG, idle_heartbeat=LONG // 2)

    assert [await receive(inbox), await receive(inbox)] == ["1", "404 No Messages"]


async def test_a_wildcard_purge_removes_the_keys_unless_one_could_be_forbidden(node):
    admin, clerk = await node.nats(), await node.nats(user="clerk", password="pw")
    js = admin.jetstream(timeout=TIMEOUT)
    bucket = await js.create_key_value(bucket="b", history=5)
    for key in ["user.ann", "user.root", "cart.1", "cart.1", "cart.2", "cart.2.note", "theme"]:
        await bucket.put(key, b"value")

    async def purge(client, key, rollup="sub"):
        headers = {"KV-Operation": "PURGE", "Nats-Rollup": rollup}
        ack = json.loads((await client.request(f"$KV.b.{key}", b"", TIMEOUT, headers=headers)).data)
        return ack.get("error", {}).get("err_code")

    async def keys():
        subjects = (await js.stream_info("KV_b", subjects_filter=">")).state.subjects
        return {subject.removeprefix("$KV.b.") for subject in subjects}

    assert await purge(clerk, "cart.1", "all") == ROLLUP_FAILED
    assert [await purge(clerk, key) for key in ["user.*", "cart.>", "cart.*"]] == [ROLLUP_FAILED] * 2 + [None]
    assert await keys() == {"user.ann", "user.root", "cart.*", "cart.2.note", "theme"}
    await bucket.purge("user.*")
    assert await keys() == {"user.*", "cart.*", "cart.2.note", "theme"}
    await admin.close()
    await clerk.close()


async def test_the_purge_after_a_broken_upload_leaves_the_listed_version(node):
    client = await node.nats()
    js = client.jetstream(timeout=TIMEOUT)
    store = await js.create_object_store("files")
    await store.put("report", b"replaced")
    listed = await store.put("report", b"listed")
    await js.publish("$O.files.C.broken", b"the only chunk that arrived")

    refused = await ask(client, "STREAM.PURGE.OBJ_files", filter=f"$O.files.C.{listed.nuid}")

    assert refused["error"]["err_code"] == PURGE_FAILED
    assert (await store.get("report")).data == b"listed"
    assert (await ask(client, "STREAM.PURGE.OBJ_files", filter="$O.files.C.broken"))["purged"] == 1
    await store.delete("report")
    assert (await js.stream_info("OBJ_files")).state.messages == 1
    await client.close()
