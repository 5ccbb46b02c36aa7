"""The routes that the pages call, against what NATS clients see."""

import asyncio
import base64
import random
import re

import aiohttp
import pytest
from nats.js.errors import ObjectNotFoundError
from support.harness import event, until


async def publish_all(client, messages):
    for subject, payload in messages[:-1]:
        await client.publish(subject, payload)
    await client.jetstream().publish(*messages[-1], timeout=60)


async def walk(api, **query):
    """The sequences of all pages."""
    seqs = []
    while True:
        page = await api.get("messages", stream="S", **query)
        seqs += [message["seq"] for message in page["messages"]]
        if not max(page["first_seq"], 1) <= page["next"] <= page["last_seq"]:
            return seqs
        query["from"] = page["next"]


async def test_pages_in_both_directions_have_each_message_once(node, nats):
    await node.api.create_stream("S", "s.*")
    assert await walk(node.api) == await walk(node.api, direction="backward") == []
    rare = [150, 151, 19_000]
    # Large messages make a range need several fetches, and so do long gaps.
    messages = [
        ("s.rare" if seq in rare else "s.usual", b"x" * (200_000 if 140 < seq < 160 else 1))
        for seq in range(1, 20_001)
    ]
    await publish_all(await nats(node), messages)
    await node.api.jetstream("STREAM.PURGE.S", {"seq": 100})
    await node.api.jetstream("STREAM.MSG.DELETE.S", {"seq": 200, "no_erase": True})

    assert await walk(node.api, subject="s.rare", limit=2) == rare
    assert await walk(node.api, subject="s.rare", limit=2, direction="backward") == rare[::-1]
    assert await walk(node.api, limit=7, **{"from": 19_981}) == list(range(19_981, 20_001))
    backward = await walk(node.api, limit=37, direction="backward", **{"from": 300})
    assert backward == [seq for seq in range(300, 99, -1) if seq != 200]
    newest = await node.api.get("messages", stream="S", limit=1, direction="backward", **{"from": "new"})
    assert newest["messages"][0]["seq"] == 20_000


async def test_a_message_is_found_by_time_and_shown_whatever_it_holds(node):
    await node.api.create_stream("S", "s")
    await node.api.publish("s", "é" * 10_000)
    await node.api.post(
        "publish", {"subject": "s", "data_base64": "/wA=", "headers": [["A", "1"], ["A", "2"]]}
    )
    attributes = [[f"ce-{name}", value] for name, value in event(7).items()]
    await node.api.publish("s", '{"n": 1}', headers=[*attributes, ["ce-datacontenttype", "application/json"]])

    long, binary, cloud_event = (await node.api.get("messages", stream="S"))["messages"]

    assert (long["size"], long["truncated"], long["data"]) == (20_000, True, "é" * 8192)
    assert (await node.api.get("message", stream="S", seq=1))["data"] == "é" * 10_000
    assert base64.b64decode(binary["data_base64"]) == b"\xff\0"
    assert binary["headers"] == [["A", "1"], ["A", "2"]] and "event" not in binary
    assert (cloud_event["event"]["id"], cloud_event["event"]["data"]) == ("7", {"n": 1})
    assert await walk(node.api, **{"from": binary["time"]}) == [2, 3]
    assert "no stream" in (await node.api.publish("elsewhere", expect=404))["detail"]


async def test_a_follower_gets_new_messages(node):
    await node.api.create_stream("S", "s.*")
    await node.api.publish("s.a", "old")
    position = (await node.api.get("messages", stream="S", **{"from": "new"}))["next"]

    async def follow():
        page = await node.api.get("messages", stream="S", subject="s.a", wait="true", **{"from": position})
        return page["messages"]

    following = asyncio.create_task(until(follow))
    await node.api.publish("s.b", "other")
    await node.api.publish("s.a", "new")

    assert [message["data"] for message in await following] == ["new"]


async def test_streams_are_searched_sorted_and_paged(node):
    for name, count in [("B", 1), ("A", 2), ("KV_C", 3)]:
        await node.api.create_stream(name, f"topic-{count}")
        for _ in range(count):
            await node.api.publish(f"topic-{count}")

    assert await node.api.names("streams") == ["A", "B", "KV_C"]
    assert await node.api.names("streams", kind="stream", sort="messages") == ["B", "A"]
    assert await node.api.names("streams", search="TOPIC-2") == ["A"]
    page = await node.api.get("streams", sort="-messages", offset=1, limit=1)
    assert (page["total"], [stream["name"] for stream in page["items"]]) == (3, ["A"])

    await node.api.create_stream("$INTERNAL", "internal")
    assert await node.api.names("streams", kind="stream") == ["A", "B", "$INTERNAL"]
    assert await node.api.names("streams", kind="stream", sort="-name") == ["B", "A", "$INTERNAL"]

    async def has_rate():
        await node.api.publish("topic-1")
        return (await node.api.get("stream", name="B"))["rate"]

    assert await until(has_rate) > 0


async def test_a_consumer_shows_its_lag_and_oldest_unacknowledged_message(node, nats):
    await node.api.create_stream("S", "s.*")
    for subject in ("s.b", "s.a", "s.b", "s.a", "s.a"):
        await node.api.publish(subject)
    await node.api.create_consumer("S", "busy", filter_subject="s.a", ack_wait=600 * 10**9)
    await node.api.create_consumer("S", "idle", deliver_policy="new")
    pull = await (await nats(node)).jetstream().pull_subscribe_bind("busy", "S")
    first, _ = await pull.fetch(2, timeout=60)
    await first.ack_sync(timeout=60)

    busy, idle = (await node.api.get("consumers", stream="S"))["items"]

    message = await node.api.get("message", stream="S", seq=4)
    assert (busy["name"], busy["lag"]) == ("busy", 2) and busy["lag_seconds"] > 0
    assert busy["oldest_unacked"] == {"seq": 4, "time": message["time"]}
    assert (idle["lag"], idle["lag_seconds"], idle["oldest_unacked"]) == (0, 0, None)


async def test_keys_are_those_of_a_nats_client(node, nats):
    bucket = await (await nats(node)).jetstream().create_key_value(bucket="K", history=5)
    await bucket.put("a.x", b"1")
    await bucket.put("b", b"1")
    await node.api.publish("$KV.K.a.x", "2")
    await node.api.publish("$KV.K.b", headers=[["KV-Operation", "DEL"]])

    keys = (await node.api.get("keys", bucket="K"))["items"]

    shown = [(key["key"], key["revisions"], key["operation"], key["message"]["data"]) for key in keys]
    assert shown == [("a.x", 2, "PUT", "2"), ("b", 2, "DEL", "")]
    assert await bucket.keys() == ["a.x"]
    for search in ("A.", "*.x"):
        assert (await node.api.get("keys", bucket="K", search=search))["total"] == 1


async def test_objects_are_those_of_a_nats_client(node, nats):
    jetstream = (await nats(node)).jetstream()
    bucket = await jetstream.create_object_store("O")
    theirs, ours, name = random.randbytes(700_000), random.randbytes(300_000), "dir/<a> ü?.bin"
    await bucket.put("theirs", theirs)

    await node.api.request("PUT", "object", b"replaced", expect=200, bucket="O", name=name)
    await node.api.request("PUT", "object", ours, expect=200, bucket="O", name=name)
    await node.api.request("PUT", "object", b"", expect=200, bucket="O", name="empty")

    assert await node.api.get("object", bucket="O", name="theirs") == theirs
    assert await node.api.get("object", bucket="O", name="empty") == b""
    assert (await bucket.get(name)).data == ours
    assert await node.api.names("objects", bucket="O") == [name, "empty", "theirs"]
    assert await node.api.names("objects", bucket="O", search="Ü") == [name]

    await node.api.request("DELETE", "object", expect=204, bucket="O", name=name)

    with pytest.raises(ObjectNotFoundError):
        await bucket.get(name)
    # Three infos, and the chunks of one object.
    assert (await jetstream.stream_info("OBJ_O")).state.messages == 3 + 6
    await jetstream.delete_msg("OBJ_O", 2)
    with pytest.raises(aiohttp.ClientError):
        await node.api.get("object", bucket="O", name="theirs")


async def test_a_triggers_dead_letter_is_shown_and_redriven(node, sink):
    sink.respond = lambda _: 422
    await node.create("/v1/buses/orders")
    await node.create("/v1/buses/orders/triggers/billing", {"sink": sink.url})
    await node.send(event(1))
    await node.messages("DEAD_orders", 1)
    trigger = await node.api.get("gateway/v1/buses/orders/triggers/billing")
    assert "422" in trigger["status"]["last_error"]["error"]
    assert await node.api.names("streams", kind="dead") == ["DEAD_orders"]
    await node.api.get("gateway/v1/buses/other", expect=404)
    sink.respond = lambda _: 204

    done = await node.api.post("redrive", {"stream": "DEAD_orders", "seqs": [1, 1]})

    assert [result["outcome"] for result in done["results"]] == ["redriven", "skipped"]
    assert [delivery.id for delivery in await sink.wait(2)] == ["1", "1"]
    assert await node.messages("DEAD_orders") == []


async def test_a_consumers_dead_letter_is_redriven_once_and_only_to_its_own_stream(node, nats):
    await node.api.create_stream("S", "s")
    await node.api.create_stream("FAILED", "failed")
    await node.api.create_consumer("S", "C", max_deliver=1, metadata={"levee.dead_letter": "failed"})
    await node.api.publish("s", "job", headers=[["Trace", "a"]])
    pull = await (await nats(node)).jetstream().pull_subscribe_bind("C", "S")
    await (await pull.fetch(1, timeout=60))[0].nak()
    await node.messages("FAILED", 1)
    assert await node.api.names("streams", kind="dead") == ["FAILED"]
    await node.levee("redrive", "FAILED", "--republish", "--keep")

    async def redrive():
        request = {"stream": "FAILED", "seqs": [1], "to": "subject"}
        return (await node.api.post("redrive", request))["results"][0]

    await node.api.jetstream("STREAM.UPDATE.S", {"name": "S", "subjects": ["moved"]})
    await node.api.create_stream("THIEF", "s")
    assert "another stream" in (await redrive())["reason"]
    await node.api.jetstream("STREAM.DELETE.THIEF")
    await node.api.jetstream("STREAM.UPDATE.S", {"name": "S", "subjects": ["s"]})
    assert (await redrive())["outcome"] == "duplicate"
    assert (len(await node.messages("S")), await node.messages("FAILED")) == (2, [])


async def test_the_filter_tester_names_what_is_wrong(node):
    events = [{"event": event(1)}, {"event": event(2, type="other")}]

    tested = await node.api.post("filter", {"filters": [{"prefix": {"type": "order."}}], "events": events})
    refused = await node.api.post("filter", {"filters": [{"cesql": "type ="}], "events": []}, expect=400)

    assert tested["matches"] == [True, False]
    assert refused["errors"][0]["pointer"] == "/filters/0/cesql"


async def test_a_slow_client_comes_first_and_can_be_disconnected(start, nats):
    node = await start(top="write_deadline: 10m")
    publisher = await nats(node, name="fast")
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b'CONNECT {"name": "stuck", "verbose": false}\r\nSUB a 1\r\nPING\r\n')
    await reader.readuntil(b"PONG\r\n")

    async def slow_client():
        await publisher.publish("a", b"x" * 1_000_000)
        first = (await node.api.get("clients"))["items"][0]
        return first["slow"] and first

    stuck = await until(slow_client)
    await node.api.post("disconnect", {"server_id": stuck["server_id"], "cid": stuck["cid"]}, expect=204)

    async def is_gone():
        return await node.api.names("clients") == ["fast"]

    assert stuck["name"] == "stuck"
    await until(is_gone)
    writer.close()


async def test_the_overview_follows_a_cluster_without_resuming_its_streams(start):
    nodes = await start(3)
    api = nodes[0].api
    await api.create_stream("S", "s", num_replicas=3)
    await api.create_consumer("S", "C")
    await api.publish("s")
    await api.create_stream("ALONE", "alone", placement={"tags": ["az:3"]})

    async def total(name):
        found = [re.search(rf"^{name} (\d+)", await node.metrics(), re.MULTILINE) for node in nodes]
        return sum(int(match[1]) for match in found)

    async def is_untouched():
        before = await total("levee_stream_replicas_quiesced"), await total("levee_raft_resumes_total")
        for route in ("overview", "streams", "consumers"):
            await api.get(route)
        return before[0] >= 3 and before[1] == await total("levee_raft_resumes_total")

    await until(is_untouched)
    reports = [server["report"] for server in (await api.get("overview"))["servers"]]
    assert [report["zone"] for report in reports] == ["1", "2", "3"]
    assert sum(report["leaders"] for report in reports) == 2
    assert sum(report["commits"]["buckets"][-1][1] for report in reports) > 0
    assert all(0 < report["disk"]["free"] <= report["disk"]["size"] for report in reports)

    nodes[2].kill()

    async def has_problems():
        overview, streams = await api.get("overview"), await api.get("streams")
        assert [server["name"] for server in overview["servers"]] == ["n1", "n2", "n3"]
        of_streams = [stream["problems"] for stream in streams["items"]]
        expected = [
            "server n3 is offline",
            "stream ALONE: all replicas are offline",
            "the meta group loses its quorum if one more voter fails",
            "stream S: n3 is offline",
        ]
        # The machine's disk may be nearly full, or slow.
        texts = [
            problem["text"] for problem in overview["problems"] if not problem["kind"].startswith("disk_")
        ]
        return of_streams == [["all replicas are offline"], ["n3 is offline"]] and texts == expected

    await until(has_problems)


async def test_a_server_is_drained(start):
    nodes = await start(3)
    api = nodes[0].api
    holder = (await api.create_stream("S", "s"))["cluster"]["leader"]
    await api.publish("s", "kept")

    await api.jetstream("SERVER.EVACUATE", {"peer": holder})

    async def is_empty():
        servers = (await api.get("overview"))["servers"]
        return any(
            server["name"] == holder and (server["report"] or {}).get("replicas") == 0 for server in servers
        )

    await until(is_empty)
    assert (await api.get("message", stream="S", seq=1))["data"] == "kept"
