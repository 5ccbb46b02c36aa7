"""Transforms, schemas and filters that do their worst: each costs one event or request, and never the server."""

import asyncio
import base64
import contextlib
import os
import pathlib
import signal

import pytest
from support.harness import basic, blocks, event, until

TRIGGERS = "/v1/buses/orders/triggers"
ACCOUNTS = """accounts {
  A { jetstream: enabled, users: [{user: a, password: pw}] }
  B { jetstream: enabled, users: [{user: b, password: pw}] }
}"""
# One call of a built-in filter, which counts as one step. It tries 20,000 states at each of two million characters, which no
# processor does in seconds.
SLOW = '.data = ("a" * 2000000 | test("(?:a?){0,20000}b"))'


def workers(node):
    """The directories in /proc of the server's child processes."""
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, parent = (path / "stat").read_text().rpartition(") ")[2].split()[:2]
            if int(parent) == node.process.pid and state != "Z":
                found.append(path)
    return found


def reason(dead_letter):
    return base64.b64decode(dead_letter["headers"]["ce-knativeerrordata"]).decode()


async def dead_letters(node, count):
    async def exists():
        return (await node.request("GET", "/v1/streams/DEAD_orders/messages")).status == 200

    await until(exists)
    return await node.messages("DEAD_orders", count)


@pytest.mark.parametrize(
    ("runaway", "limits"),
    [
        ("def f(g): f(g); f(.)", ["recursion", "work"]),
        ('.data = ("a" | test("(a)" * 12000))', ["memory (256 MiB)"]),
        (SLOW, ["CPU time (1s)"]),
        ('.data = "\\u0001" * 4000000', ["output (16 MiB)", "CPU time (1s)"]),
    ],
)
async def test_a_runaway_transform_costs_one_dead_letter(node, sink, runaway, limits):
    transform = f'if .id == "bad" then {runaway} else . end'
    await node.send([event(1), event("bad"), event(3)])

    await node.create(TRIGGERS + "/t", {"sink": sink.url, "transform": transform, "from": "all"})

    assert sorted(delivery.id for delivery in await sink.wait(2)) == ["1", "3"]
    (letter,) = await dead_letters(node, 1)
    start = "the transform of the trigger t failed: the program exceeds its limit on "
    assert letter["headers"]["ce-id"] == "bad" and reason(letter) in [start + limit for limit in limits]


async def test_a_schema_that_is_costly_to_compile_or_to_apply_fails_one_request(node):
    await node.request("PUT", "/v1/buses/orders", {"schema_mode": "enforce"}, expect=200)
    large = {"allOf": [{"pattern": r"\p{L}{150}x" + str(number)} for number in range(200)]}
    refused = await node.request("PUT", "/v1/buses/orders/types/large", {"schema": large}, expect=400)
    assert "/schema: the schema exceeds its limit on" in refused.body["detail"]

    # Each definition doubles the violations of a number.
    doubling = {str(n): {"allOf": [{"$ref": f"#/$defs/{n + 1}"}] * 2} for n in range(60)}
    schema = {"items": {"$ref": "#/$defs/0"}, "$defs": {**doubling, "60": {"type": "string"}}}
    await node.create("/v1/buses/orders/types/list", {"schema": schema})
    problem = await node.send([event(1, "list", data=[]), event(2, "list", data=[1])], expect=422)

    assert problem["detail"].startswith(
        '/1: the schema of the type "list" failed: the schema exceeds its limit'
    )
    assert 'levee_gateway_worker_failures_total{account="$G",cause=' in await node.metrics()
    assert (await node.send(event(3, "list", data=["a"])))["seq"] == 1


async def test_a_small_batch_can_not_grow_without_bound(node):
    await node.create("/v1/buses/large", {"transform": '.data = "x" * 500000'})

    problem = await node.send([event(number) for number in range(1000)], "large", expect=413)

    assert "the transform of the bus large made more than" in problem["detail"]


@pytest.mark.slow
async def test_runaway_programs_leave_workers_for_other_accounts(new_node):
    node = new_node("n1")
    # With many cores, there would be a worker for each of the forty.
    node.launcher = ["taskset", "--cpu-list", ",".join(map(str, sorted(os.sched_getaffinity(0))[:4]))]
    node.configure([node], top=ACCOUNTS)
    node.start()
    await node.ready()
    await node.create("/v1/buses/orders", {"transform": ".data = 1"}, basic("b"))
    for number in range(40):
        await node.create(f"/v1/buses/slow{number}", {"transform": SLOW}, basic("a"))
    slow = [asyncio.create_task(node.send(event(1), f"slow{n}", basic("a"), 422)) for n in range(40)]
    await asyncio.wait(slow, return_when=asyncio.FIRST_COMPLETED)

    for number in range(5):
        await node.send(event(number), headers=basic("b"))

    # In one queue, these would have waited for all forty.
    assert not all(request.done() for request in slow)
    assert len(workers(node)) <= 4
    for request in slow:
        request.cancel()


async def test_a_worker_is_confined_replaced_and_ends_with_its_server(start, monkeypatch):
    monkeypatch.setenv("LEVEE_TEST_SECRET", "hunter2")
    node = await start()
    await node.create("/v1/buses/orders", {"transform": ".data = 1"})
    (worker,) = workers(node)

    status, limits = ((worker / name).read_text() for name in ("status", "limits"))
    assert "Name:\tlevee-worker" in status and "Seccomp:\t2" in status
    assert ["Max", "open", "files", "0", "0", "files"] in [line.split() for line in limits.splitlines()]
    # Only root may look further into a process that forbids core dumps.
    if os.geteuid() == 0:
        assert b"hunter2" not in (worker / "environ").read_bytes()
        assert all(os.readlink(descriptor).startswith("pipe:") for descriptor in (worker / "fd").iterdir())

    os.kill(int(worker.name), signal.SIGKILL)
    await node.send(event(1))
    (worker,) = workers(node)
    node.kill()

    def has_ended():
        with contextlib.suppress(OSError):
            return ") Z" in (worker / "stat").read_text()
        return True

    await until(has_ended)


async def test_a_filter_is_refused_above_its_size_and_dead_letters_above_its_budget(node, sink):
    slow = {"wildcard": "*" + "a" * 250 + "b"}
    spec = {"sink": sink.url, "filters": [{"data": {"s": [slow] * 400}}]}
    refused = await node.request("PUT", TRIGGERS + "/t", spec, expect=400)
    assert "the limit is 16384" in refused.body["detail"]
    await node.create(TRIGGERS + "/t", {**spec, "filters": [{"data": {"s": [slow]}}]})

    # The first two are too costly for the dispatcher, and the third for any thread.
    texts = {"match": "a" * 2000 + "b", "other": "a" * 2000, "costly": "a" * 900_000, "last": "a" * 250 + "b"}
    for name, text in texts.items():
        await node.send(event(name, data={"s": text}))

    (letter,) = await dead_letters(node, 1)
    assert (letter["headers"]["ce-id"], reason(letter)) == (
        "costly",
        "trigger t: the filter exceeds its limit on work",
    )
    assert sorted(delivery.id for delivery in await sink.wait(2)) == ["last", "match"]


async def test_a_reader_gets_what_its_costly_filter_selects_until_one_event_exceeds_the_budget(node):
    texts = ["a" * 3000 + "b", "a" * 3000, "a" * 3000 + "b", "a" * 15_000]
    await node.send([event(number, text=text) for number, text in enumerate(texts)])
    cesql = f"CONCAT(text, text, text, text) LIKE '%{'a' * 1800}b'"

    query = {"from": "all", "cesql": cesql}
    async with node.http.get(node.url + "/v1/buses/orders/events", params=query) as response:
        received = [block async for block in blocks(response)]

    assert [block["id"] for block in received if "specversion" in block.get("data", "")] == ["1", "3"]
    assert "event 4: the filter exceeds its limit on work" in str(received[-1])


async def test_a_transform_knows_time_zones_by_name_and_the_local_one(new_node):
    node = new_node("n1")
    node.launcher = ["env", "TZ=Asia/Tokyo"]
    node.configure([node])
    node.start()
    await node.ready()
    paris = '"10:00 2020-01-01 Europe/Paris" | strptime("%H:%M %F %Q") | .[3]'
    await node.create("/v1/buses/orders", {"transform": f".data = [({paris}), (0 | localtime | .[3])]"})

    await node.send(event(1))

    assert [message["data"] for message in await node.messages("BUS_orders", 1)] == ["[10,9]"]
