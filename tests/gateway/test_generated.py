"""Generated programs, schemas and filters. Each is refused or gives every event an outcome, and the server goes on serving.

LEVEE_SEED and LEVEE_CASES select other cases, or more.
"""

import json
import os
import random

import pytest
from support.harness import BATCH, event, until

SEED = int(os.environ.get("LEVEE_SEED", "1"))
CASES = int(os.environ.get("LEVEE_CASES", "40"))
PATTERNS = ["a", "^a*$", "(a*)*b", "(a|b){40}", "\\p{L}{60}", "(((a{9}){9}){9}){9}", "["]


def expand(rng, forms, leaves, depth):
    """Picks a form, and fills each of its `#` with a smaller one."""
    first, *rest = rng.choice(forms if depth > 0 and rng.random() < 0.85 else leaves).split("#")
    return first + "".join(expand(rng, forms, leaves, depth - 1) + part for part in rest)


def program(rng):
    leaves = [
        ".",
        "..",
        ".[]?",
        "1",
        "1e9",
        '"a"',
        '("a" * 5000)',
        "range(999)",
        "tojson",
        "paths",
        "f",
        "h(.)",
    ]
    leaves += [f"(tostring | test({json.dumps(pattern)}))" for pattern in PATTERNS]
    forms = [
        "(# | #)",
        "(#, #)",
        "(# + #)",
        "(# * #)",
        "[#]",
        "{a: #}",
        "(try # catch #)",
        "h(#)",
        "[limit(99; #)]",
    ]
    forms += [
        "(reduce range(99) as $i (#; #))",
        "last(recurse(#))",
        "([#] | flatten)",
        '"\\(#)\\(#)"',
        "walk(#)",
    ]
    first, second, body = (expand(rng, forms, leaves, depth) for depth in (2, 2, 3))
    return f"def h(g): def f: g; {first}; def f: {second}; .data |= first({body})"


def schema(rng):
    leaves = [
        "true",
        "false",
        '{"type": "array"}',
        '{"uniqueItems": true}',
        '{"$ref": "@"}',
        '{"$ref": "@/$defs/a"}',
    ]
    leaves += ['{"multipleOf": 1e-300}', *(json.dumps({"pattern": pattern}) for pattern in PATTERNS)]
    forms = [f'{{"{keyword}": [#, #]}}' for keyword in ("allOf", "anyOf", "oneOf", "prefixItems")]
    forms += [f'{{"{keyword}": #}}' for keyword in ("not", "items", "contains", "additionalProperties")]
    forms += ['{"if": #, "then": #, "else": #}', '{"items": #, "unevaluatedItems": #}']
    root, definition = (json.loads(expand(rng, forms, leaves, 4).replace("@", "#")) for _ in range(2))
    return {"allOf": [root], "$defs": {"a": definition}}


def trigger_filter(rng):
    def cesql():
        forms = [
            "(# OR #)",
            "(# = #)",
            "CONCAT(#, #, #)",
            "UPPER(#)",
            "(# IN (#, #))",
            f"(# LIKE '%{'a' * 99}b')",
        ]
        return expand(rng, forms, ["source", "id", "missing", "1", "'a'"], 4)

    def pattern(depth):
        if depth > 0 and rng.random() < 0.5:
            return rng.choice(
                [{"a": pattern(depth - 1)}, {"$or": [pattern(depth - 1)] * rng.choice([1, 30])}]
            )
        matchers = [
            0,
            {"wildcard": "*a" * rng.choice([1, 99]) + "b"},
            {"equals-ignore-case": "b"},
            {"exists": False},
        ]
        matcher = rng.choice(matchers)
        return {"a": [rng.choice([matcher, {"anything-but": matcher}])] * rng.choice([1, 10, 3000])}

    leaf = rng.choice([{"cesql": cesql()}, {"data": pattern(2)}])
    return rng.choice([leaf, {"not": leaf}, {"any": [leaf] * rng.choice([2, 100])}])


def events(case):
    deep = 1
    for _ in range(50):
        deep = [deep]
    values = [1, {"a": "a" * 5000}, {"a": [{"a": number} for number in range(300)]}, deep]
    return [event(f"{case}.{at}", data=value, source="a" * 2000) for at, value in enumerate(values)]


async def try_program(node, rng, case):
    if (await put(node, "/v1/buses/orders", {"transform": program(rng)})) == 400:
        return "refused"
    return await post(node, [rng.choice(events(case))])


async def try_schema(node, rng, case):
    await put(node, "/v1/buses/orders", {"schema_mode": "enforce"})
    # This also compares it with the last one.
    path, spec = "/v1/buses/orders/types/order.created", {"schema": schema(rng)}
    if await put(node, path, spec) == 400 or await put(node, path + "?force=true", spec) == 400:
        return "refused"
    return await post(node, [rng.choice(events(case))])


async def try_filter(node, rng, case):
    await put(node, "/v1/buses/out", {})
    spec = {"sink": "bus:out", "filters": [trigger_filter(rng)]}
    if len(json.dumps(spec)) > 128 << 10 or await put(node, "/v1/buses/orders/triggers/t", spec) == 400:
        return "refused"
    outcome = await post(node, events(case))

    async def has_finished():
        return (await node.status("t")).get("lag") == 0

    await until(has_finished)
    return outcome


async def put(node, path, spec):
    reply = await node.request("PUT", path, spec)
    assert reply.status in (200, 201, 400, 409), (spec, reply)
    return reply.status


async def post(node, batch):
    reply = await node.request("POST", "/v1/buses/orders", batch, BATCH)
    assert reply.status in (202, 413, 422), reply
    return "stored" if reply.status == 202 else "failed"


@pytest.mark.parametrize("attempt", [try_program, try_schema, try_filter])
@pytest.mark.slow
async def test_no_generated_resource_ends_or_stalls_the_server(start, monkeypatch, attempt):
    # With one runtime thread, work that blocks it stalls every request.
    monkeypatch.setenv("TOKIO_WORKER_THREADS", "1")
    node, outcomes = await start(), []
    for bus in ("orders", "other"):
        await node.create(f"/v1/buses/{bus}")

    for case in range(SEED, SEED + CASES):
        print("LEVEE_SEED", case)
        outcomes.append(await attempt(node, random.Random(case), case))
        await node.send(event(case), "other")

    assert outcomes.count("stored") >= CASES // 10 and outcomes.count("stored") < CASES, outcomes
    node.kill()
    node.start()
    await node.ready()
    assert len(await node.messages("BUS_other")) == min(CASES, 1000)
