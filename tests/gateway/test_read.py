"""Server-Sent Events, WebSocket and pages."""

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess

import pytest
import ways
from aiohttp import web
from support.harness import TIMEOUT, blocks, event, levee_backup, take, until

# `kafka/test_matrix.py` reads partitions.
by_every_way = ways.every(kinds=["plain"], ways=("http", "kafka", "transaction"))


@by_every_way
async def test_a_stream_starts_where_it_is_asked_to_and_goes_on_live(node):
    await node.send([event(1), event(2, "order.paid", data={"text": "a\n\nevent: forged"})])
    await node.send(event(3))
    third = (await node.messages("BUS_orders"))[2]["time"]
    cases = [
        ({}, {}, [4, 5]),
        ({"from": "all"}, {}, [1, 2, 3, 4, 5]),
        ({"from": "last"}, {}, [3, 4, 5]),
        ({"from": "2"}, {}, [2, 3, 4, 5]),
        ({"from": third}, {}, [3, 4, 5]),
        ({"from": "all"}, {"last-event-id": "3"}, [4, 5]),
        ({"from": "all", "subject": "bus.orders.*.paid"}, {}, [2, 4]),
        ({"from": "all", "cesql": "type = 'io.nats.message' OR id = '1'"}, {}, [1, 5]),
    ]
    url = node.url + "/v1/buses/orders/events"
    responses = [await node.http.get(url, params=query, headers=headers) for query, headers, _ in cases]

    await node.send(event(4, "order.paid"))
    await (await node.nats()).jetstream().publish("bus.orders.raw", b"line\r\ndata: forged")

    received = [await take(response, len(expected)) for response, (_, _, expected) in zip(responses, cases)]
    assert [[seq for seq, _ in events] for events in received] == [expected for _, _, expected in cases]
    assert received[1][1][1]["data"] == {"text": "a\n\nevent: forged"}
    assert received[1][4][1]["data"] == "line\r\ndata: forged"
    for query in ("from=soon", "cesql=(", "subject=a..b"):
        await node.request("GET", f"/v1/buses/orders/events?{query}", expect=400)


@by_every_way
async def test_an_expired_start_is_announced_once(node):
    await node.send([event(n) for n in range(5)])
    await (await node.nats()).jetstream().purge_stream("BUS_orders", seq=4)

    async with node.http.get(node.url + "/v1/streams/BUS_orders/events?from=2") as response:
        stream = blocks(response)
        _, gap, first = [await anext(stream) for _ in range(3)]

    assert (gap["event"], json.loads(gap["data"]), first["id"]) == ("gap", {"requested": 2, "first": 4}, "4")


@pytest.mark.parametrize("gap", ["--leave-gap", "--no-gap"])
async def test_an_id_with_a_history_goes_back_to_where_a_restored_stream_forked(node, tmp_path, gap):
    async def read(count, headers=None, **query):
        url = node.url + "/v1/streams/BUS_orders/events"
        async with asyncio.timeout(TIMEOUT), node.http.get(url, params=query, headers=headers) as response:
            found = (block async for block in blocks(response) if "data" in block)
            found = [await anext(found) for _ in range(count)]
        data = [json.loads(block["data"]) for block in found]
        return [block["id"] for block in found], [one.get("id", one) for one in data]

    await node.send(event("kept"))
    levee_backup(node, tmp_path, "create")
    await node.send(event("lost"))
    (kept, lost), _ = await read(2, history="true", **{"from": "all"})
    levee_backup(node, tmp_path, "restore", "--overwrite", "--yes", gap)
    await node.send([event("new"), event("newer")])

    ids, resumed = await read(3, {"last-event-id": lost})

    assert resumed == [{"requested": 3, "first": 2}, "new", "newer"]
    assert (await read(1, **{"from": kept}))[1] == ["new"]
    assert (await read(1, **{"from": ids[1]}))[1] == ["newer"]
    assert (await read(2, **{"from": "2@another"}))[1] == [{"requested": 3, "first": 1}, "kept"]
    await node.request("GET", "/v1/streams/BUS_orders/events?from=2@id~", expect=400)


@by_every_way
async def test_websocket_and_pages_have_the_same_events(node):
    await node.send([event(n, data=n) for n in range(1, 251)])

    url = node.url + "/v1/streams/BUS_orders/events?from=250"
    async with node.http.ws_connect(url, protocols=["cloudevents.json"]) as websocket:
        await node.send(event(251, data=251))
        received = [await websocket.receive_json(timeout=60) for _ in range(2)]
        assert websocket.protocol == "cloudevents.json"
    pages = [await node.get(f"/v1/streams/BUS_orders/messages?from={start}") for start in ("all", 101, 201)]

    assert [(one["leveeseq"], one["data"]) for one in received] == [("250", 250), ("251", 251)]
    assert [page["next"] for page in pages] == [101, 201, 252]
    assert [int(message["data"]) for page in pages for message in page["messages"]] == list(range(1, 252))
    await node.request("GET", "/v1/streams/BUS_orders/messages/252", expect=404)


async def test_readers_are_limited_and_one_that_stops_reading_is_closed(start):
    node = await start(gateway="max_open_streams: 2")
    await node.create("/v1/buses/orders")
    stalled = socket.socket()
    stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    stalled.connect(("127.0.0.1", node.gateway))
    stalled.sendall(b"GET /v1/buses/orders/events HTTP/1.1\r\nhost: x\r\n\r\n")
    assert b" 200 " in stalled.recv(100)
    healthy = await node.http.get(node.url + "/v1/buses/orders/events")

    await node.request("GET", "/v1/buses/orders/events", expect=503)
    reading = asyncio.create_task(take(healthy, 300))
    for first in range(0, 300, 50):
        await node.send([event(n, data="x" * 40_000) for n in range(first, first + 50)])

    async def one_is_left():
        return "levee_gateway_open_streams 1" in await node.metrics()

    assert [seq for seq, _ in await reading] == list(range(1, 301))
    await until(one_is_left)


@pytest.mark.slow
async def test_chromium_follows_a_stream_through_restarts_of_its_server(start, sink, tmp_path):
    nodes = await start(3, gateway=f"allowed_origins: ['{sink.url}']")
    await nodes[1].create("/v1/buses/orders")
    page = f"""<script>
      const source = new EventSource("{nodes[0].url}/v1/buses/orders/events");
      let reports = Promise.resolve();
      const report = (path, body) => (reports = reports.then(() => fetch(path, {{method: "POST", body}})));
      source.onopen = () => report("/open", "");
      source.onmessage = (message) => report("/event", message.data);
    </script>"""
    sink.respond = lambda delivery: web.Response(text=page, content_type="text/html")
    flags = [
        "--headless",
        "--disable-gpu",
        "--no-first-run",
        "--no-proxy-server",
        "--remote-debugging-port=0",
    ]
    flags += [
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--disable-quic",
    ]
    flags += [
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        f"--user-data-dir={tmp_path}/profile",
    ]
    flags += ["--no-sandbox"] if os.geteuid() == 0 else []
    program = shutil.which("chromium") or shutil.which("chromium-browser")
    browser = await asyncio.create_subprocess_exec(
        program, *flags, sink.url, stderr=subprocess.DEVNULL, start_new_session=True
    )
    sent = []

    async def send(count):
        async def is_stored():
            return "status" not in await nodes[1].send(event(len(sent)), expect=None)

        for _ in range(count):
            await until(is_stored)
            sent.append(str(len(sent)))

    try:
        await sink.wait(1, "/open")
        # The first restart comes before the browser has seen any event.
        for how in (signal.SIGKILL, signal.SIGTERM):
            nodes[0].kill(how)
            await send(20)
            nodes[0].start()
            await send(20)
            await sink.wait(len(sent), "/event")
        await send(1)
        received = await sink.wait(len(sent), "/event")
    finally:
        os.killpg(browser.pid, signal.SIGKILL)
        await browser.wait()

    assert [delivery.id for delivery in received] == sent
