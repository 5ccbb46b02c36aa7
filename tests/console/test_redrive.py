"""`levee redrive` and the console's redrive follow the same rules."""

import asyncio
import base64
import json

import pytest

pytestmark = pytest.mark.parametrize("program", ["command", "console"])

ORDERED = b"".join(b"%c: %d\r\n" % (name, name) for name in b"ZYXABCZ")
NOT_UTF8 = b"Name: Jos\xe9\r\nGr\xf6\xdfe:2 \r\n"


async def store_dead_letters(node, *headers):
    """Without a client library, which would change the headers."""
    await node.api.create_stream("S", "s")
    await node.api.create_stream("FAILED", "failed")
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(b'CONNECT {"verbose": false, "headers": true}\r\nSUB ack 1\r\n')
    for lines in headers:
        block = b"NATS/1.0\r\n" + lines + b"\r\n"
        writer.write(b"HPUB failed ack %d %d\r\n%bx\r\n" % (len(block), len(block) + 1, block))
        await reader.readuntil(b'"stream":"FAILED"')
    writer.close()
    await writer.wait_closed()


async def redrive(node, program, count, expect=0):
    """Returns all that the program reported."""
    if program == "command":
        return await node.levee("redrive", "FAILED", "--republish", expect=expect)
    request = {"stream": "FAILED", "seqs": list(range(1, count + 1)), "to": "subject"}
    done = await node.api.post("redrive", request)
    return "\n".join(result.get("reason", "") for result in done["results"])


async def count(node, stream):
    return (await node.api.jetstream(f"STREAM.INFO.{stream}"))["state"]["messages"]


async def test_headers_return_byte_for_byte_and_in_order(node, nats, program):
    originals = [ORDERED, NOT_UTF8, NOT_UTF8 + ORDERED]
    added = b"Levee-Dead-Stream: S\r\nLevee-Dead-Subject: s\r\n"
    await store_dead_letters(node, *(lines + added for lines in originals))

    await redrive(node, program, 3)

    client = await nats(node)
    for seq, lines in enumerate(originals, 1):
        response = await client.request("$JS.API.STREAM.MSG.GET.S", b'{"seq": %d}' % seq, timeout=60)
        block = base64.b64decode(json.loads(response.data)["message"]["hdrs"])
        kept = [line for line in block.splitlines(keepends=True)[1:-1] if not line.startswith(b"Nats-")]
        assert b"".join(kept) == lines
    assert (await count(node, "S"), await count(node, "FAILED")) == (3, 0)


async def test_a_duplicate_stays_if_a_limit_has_removed_its_copy(node, program):
    await store_dead_letters(node, *[b"Levee-Dead-Stream: S\r\nLevee-Dead-Subject: s\r\n"] * 2)
    await node.api.jetstream("STREAM.UPDATE.S", {"name": "S", "subjects": ["s"], "max_msgs": 1})
    await node.levee("redrive", "FAILED", "--republish", "--keep")

    assert "that copy is no longer stored" in await redrive(node, program, 2, expect=3)

    state = (await node.api.jetstream("STREAM.INFO.FAILED"))["state"]
    assert (state["messages"], state["first_seq"]) == (1, 1)


async def test_a_dead_letter_that_would_be_lost_or_do_harm_stays(node, program):
    of_trigger = b"Levee-Dead-Stream: S\r\nLevee-Dead-Consumer: gone\r\nLevee-Trigger: gone\r\n"
    of_interest = b"Levee-Dead-Stream: I\r\nLevee-Dead-Consumer: c\r\n"
    letters = {
        "no longer match": of_interest + b"Levee-Dead-Subject: i.old\r\n",
        "only its trigger would take it": of_trigger + b"Levee-Dead-Subject: s\r\n",
        "not a subject that a stream stores": b"Levee-Dead-Subject: $JS.API.STREAM.PURGE.FAILED\r\n",
        "no stream": NOT_UTF8 + b"Levee-Dead-Subject: nowhere\r\n",
        "another stream": NOT_UTF8 + b"Levee-Dead-Stream: FAILED\r\nLevee-Dead-Subject: s\r\n",
    }
    await store_dead_letters(node, *letters.values())
    await node.api.create_stream("I", "i.*", retention="interest")
    await node.api.create_consumer("I", "c", filter_subject="i.new")

    planned = await node.levee("redrive", "FAILED", "--republish", "--dry-run", expect=3)
    reasons = (await redrive(node, program, 5, expect=3)).splitlines()

    assert "0 would be redriven, 0 already redriven, 5 skipped" in planned
    for reason in letters:
        assert any(reason in line for line in reasons), reasons
    assert (await count(node, "S"), await count(node, "FAILED")) == (0, 5)


async def test_a_filter_selects_by_the_original_subject_too(node, program):
    await node.api.jetstream("STREAM.CREATE.JOBS", {"name": "JOBS", "subjects": ["jobs.>"]})
    subjects = [b"jobs.acme.a", b"jobs.other.a", b"jobs.acme.b"]
    await store_dead_letters(node, *(b"Levee-Dead-Subject: %s\r\n" % subject for subject in subjects))

    async def listed(subject):
        page = await node.api.get("messages", stream="FAILED", dead_subject=subject, **{"from": "all"})
        return [message["seq"] for message in page["messages"]]

    if program == "console":
        assert (await listed("jobs.acme.>"), await listed("jobs.none.>")) == ([1, 3], [])
        assert await listed("failed") == [1, 2, 3]
        await node.api.get("messages", expect=400, stream="FAILED", dead_subject="jobs..a")
    else:
        assert "No dead letter matches jobs.x" in await node.levee("redrive", "FAILED", "--filter", "jobs.x")
        assert "2 redriven" in await node.levee("redrive", "FAILED", "--republish", "--filter", "jobs.acme.>")
        assert (await count(node, "JOBS"), await listed(">")) == (2, [2])
