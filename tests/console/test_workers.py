"""Failed and abandoned jobs return to the workers that should get them, and to no others."""

import asyncio
import time

import pytest
from pages import act
from servers import Node
from support.harness import TIMEOUT, free_port, until
from support.sites import is_linked, links, site

PARTITIONED = {"levee.partitions": "3"}
LONG_JOBS = {"ack_wait": 3600 * 10**9, "metadata": {"levee.disconnect_grace": "2s"}}


async def fetch(client, consumer, count=1):
    """Unsubscribes afterwards, as most client libraries do."""
    pull = await client.jetstream().pull_subscribe_bind(consumer, "S")
    messages = [(await pull.fetch(1, TIMEOUT))[0] for _ in range(count)]
    await pull.unsubscribe()
    return messages


async def pending(node, *consumers):
    return [(await node.api.jetstream(f"CONSUMER.INFO.S.{name}"))["num_pending"] for name in consumers]


async def fail(node, client, count=1):
    """Billing fails on its next messages."""
    messages = await fetch(client, "billing", count)
    for message in messages:
        await client.request(message.reply, b"-NAK", TIMEOUT)

    async def are_dead():
        stored = (await node.api.jetstream("STREAM.INFO.DEAD"))["state"]["messages"]
        info = await node.api.jetstream("CONSUMER.INFO.S.billing")
        return (stored, info["num_ack_pending"]) == (count, 0)

    await until(are_dead)
    return {
        (one.metadata.stream, one.metadata.sequence.stream, one.metadata.num_delivered) for one in messages
    }


async def failed_orders(node, client, count=1, **config):
    await node.api.create_stream("S", "s.*", **config)
    await node.api.create_stream("DEAD", "dead")
    await node.api.create_consumer("S", "billing", max_deliver=1, metadata={"levee.dead_letter": "dead"})
    if config.get("retention") != "workqueue":
        await node.api.create_consumer("S", "shipping")
    for number in range(count):
        await node.api.publish(f"s.{number}")
    return await fail(node, client, count)


@pytest.mark.parametrize("config", [{"metadata": PARTITIONED}, {"retention": "interest"}], ids=str)
async def test_originals_return_to_one_consumer_survive_a_crash_and_can_fail_again(node, nats, config):
    originals = await failed_orders(node, await nats(node), 4, **config)

    assert "4 redriven" in await node.levee("redrive", "DEAD", "--keep")
    assert "4 already redriven" in await node.levee("redrive", "DEAD")
    await node.restart()
    await node.ready()

    assert await pending(node, "billing", "shipping") == [4, 4]
    assert await fail(node, await nats(node), 4) == originals


async def test_a_rewind_forgets_no_original_that_is_returned_meanwhile(node, nats):
    await failed_orders(node, await nats(node), 4, retention="interest")
    rewind = {"seq": {"to": {"time": (await node.api.jetstream("STREAM.INFO.S"))["ts"]}}}

    redrive = asyncio.create_task(node.levee("redrive", "DEAD", "--keep"))
    while not redrive.done():
        await node.api.jetstream("CONSUMER.RESET.S.billing", rewind)
    await redrive

    assert await pending(node, "billing") == [4]


async def test_the_console_returns_to_the_failed_consumer_by_default(node, nats, page):
    await failed_orders(node, await nats(node))
    await page.goto(node.console + "#/events/dead/DEAD")

    await act(page, "Redrive 1")

    assert await pending(node, "billing", "shipping") == [1, 1]


@pytest.mark.parametrize(
    ("program", "limit"), [("command", {"max_msgs": 5}), ("console", {"max_age": 3600 * 10**9})], ids=str
)
async def test_under_a_limit_only_the_dead_letters_of_finished_jobs_are_deleted(node, nats, program, limit):
    client = await nats(node)
    await failed_orders(node, client, 2, **limit)
    worked = []

    async def redrive():
        if program == "command":
            return await node.levee("redrive", "DEAD", expect=3)
        return str(
            await node.api.post("redrive", {"stream": "DEAD", "seqs": [1, 2], "to": "failed_consumer"})
        )

    async def work_on_the_first_order(message):
        worked.append(message.subject)
        if message.subject == "s.0":
            await message.ack()

    async def one_is_deleted():
        # A slow worker can miss the wait.
        assert "no worker has finished it yet" in await redrive()
        return (await node.api.jetstream("STREAM.INFO.DEAD"))["state"]["messages"] == 1

    await client.subscribe("worker", cb=work_on_the_first_order)
    await client.publish("$JS.API.CONSUMER.MSG.NEXT.S.billing", b"100", "worker")
    await until(one_is_deleted)

    kept = await client.jetstream().get_last_msg("DEAD", "dead")
    assert (kept.headers["Levee-Dead-Subject"], set(worked)) == ("s.1", {"s.0", "s.1"})


async def test_a_second_redrive_deletes_kept_letters_and_returns_only_what_has_failed_again(node, nats):
    client = await nats(node)
    await failed_orders(node, client, 2, max_age=3600 * 10**9)
    request = {"stream": "DEAD", "seqs": [1, 2], "to": "failed_consumer"}
    assert all("kept" in result for result in (await node.api.post("redrive", request))["results"])
    for job, answer in zip(await fetch(client, "billing", 2), [b"+ACK", b"+TERM"], strict=True):
        await client.request(job.reply, answer, TIMEOUT)
    await node.restart()
    await node.ready()

    async def is_idle():
        return (await node.api.jetstream("CONSUMER.INFO.S.billing"))["num_ack_pending"] == 0

    await until(is_idle)
    command = ["redrive", "DEAD"]
    assert "0 redriven, 2 already redriven" in await node.levee(*command, "--last", "2")
    assert await pending(node, "billing") == [0]
    assert "1 would be redriven, 0 already redriven" in await node.levee(*command, "--dry-run")


@pytest.mark.parametrize("answer", [b"-NAK", b"+TERM"])
async def test_a_job_that_fails_again_without_a_new_letter_is_not_finished(node, nats, answer):
    client = await nats(node)
    await failed_orders(node, client, 2, max_age=3600 * 10**9)
    command = ["redrive", "DEAD"]
    await node.levee(*command, "--keep")

    # The consumer loses its options.
    await node.api.create_consumer("S", "billing", max_deliver=1, metadata={"levee.keep_options": "false"})
    for one in (answer, b"+ACK"):
        (job,) = await fetch(client, "billing")
        await client.request(job.reply, one, TIMEOUT)

    # The two dead letters were stored side by side, so either may have the first sequence.
    assert " -> s.0\n1 would be redriven, 1 already redriven" in await node.levee(*command, "--dry-run")


@pytest.mark.parametrize("change", ["reset", "recreate"])
async def test_a_letter_stays_if_its_consumer_skips_the_job_during_the_redrive(node, nats, change):
    await failed_orders(node, await nats(node), max_age=3600 * 10**9)
    redrive = asyncio.create_task(node.levee("redrive", "DEAD", expect=3))

    async def is_returned():
        return await pending(node, "billing") == [1]

    await until(is_returned)
    if change == "reset":
        await node.api.jetstream("CONSUMER.RESET.S.billing", {"seq": 2})
    else:
        await node.api.jetstream("CONSUMER.DELETE.S.billing")
        await node.api.create_consumer("S", "billing", deliver_policy="new")

    assert "1 kept" in await redrive
    assert (await node.api.jetstream("STREAM.INFO.DEAD"))["state"]["messages"] == 1


async def test_a_dry_run_predicts_each_return_and_makes_none(node, nats):
    client = await nats(node)
    await failed_orders(node, client, 3)
    command = ["redrive", "DEAD"]
    await node.levee(*command, "--keep", "--last", "1")
    letter = await client.jetstream().get_msg("DEAD", 2)
    await node.api.jetstream("STREAM.MSG.DELETE.S", {"seq": int(letter.headers["Levee-Dead-Sequence"])})

    planned = await node.levee(*command, "--dry-run", expect=3)

    assert "1 would be redriven, 1 already redriven, 1 skipped" in planned
    assert "1 redriven, 1 already redriven, 1 skipped" in await node.levee(*command, expect=3)


async def test_a_work_queue_gets_a_copy(node, nats):
    await failed_orders(node, await nats(node), retention="workqueue")

    await node.levee("redrive", "DEAD")

    assert await pending(node, "billing") == [1]


async def test_a_dead_letter_stays_if_its_sequence_belongs_to_another_message(node, nats):
    await failed_orders(node, await nats(node))
    await node.api.jetstream("STREAM.DELETE.S")
    await node.api.create_stream("S", "s.*")
    await node.api.publish("s.0")
    await node.api.create_consumer("S", "billing", deliver_policy="new")

    printed = await node.levee("redrive", "DEAD", expect=3)
    done = await node.api.post("redrive", {"stream": "DEAD", "seqs": [1]})

    assert all("no longer stored" in text for text in (printed, done["results"][0]["reason"]))
    assert await pending(node, "billing") == [0]


async def test_publishing_names_the_other_consumers_and_follows_moved_keys(node, nats):
    await failed_orders(node, await nats(node), 8, metadata=PARTITIONED)
    await node.api.create_consumer("S", "unrelated", filter_subject="s.other")
    grown = {"name": "S", "subjects": ["s.*"], "metadata": {"levee.partitions": "4"}}
    await node.api.jetstream("STREAM.UPDATE.S", grown)

    assert "also get messages again: shipping\n" in await node.levee("redrive", "DEAD", "--republish")

    assert await pending(node, "billing", "shipping") == [8, 16]


@pytest.mark.slow
async def test_a_returned_message_is_delivered_in_the_other_site(node, nats, tmp_path):
    blocks, west = links(tmp_path, {"east": ["n1"], "west": ["w1"]}), Node(tmp_path, "w1", node.http)
    node.kill()
    try:
        for server, name in [(node, "east"), (west, "west")]:
            server.configure([server], levee=blocks[server.name])
            text = server.config.read_text()
            server.config.write_text(text.replace("jetstream {", f"jetstream {{ domain: {name},"))
            server.start()
            await server.ready()
        await until(lambda: is_linked(west))
        originals = await failed_orders(node, await nats(node))
        site(west, "protect", "--from", "east", "--all", "--keep-clients", "--yes")
        await node.levee("redrive", "DEAD")

        site(west, "switchover", "--from", "east", "--all", "--keep-clients", "--yes")

        assert await fail(west, await nats(west)) == originals
    finally:
        west.kill()


@pytest.mark.parametrize("metadata", [{}, pytest.param(PARTITIONED, marks=pytest.mark.slow)], ids=str)
async def test_jobs_of_closed_connections_are_redelivered_unless_they_make_progress(start, nats, metadata):
    nodes = await start(3, levee="balance_leaders: false")
    api = nodes[0].api
    await api.create_stream("S", "s.*", num_replicas=3, metadata=metadata)
    await api.create_consumer("S", "jobs", **LONG_JOBS)
    for number in range(5):
        await api.publish(f"s.{number}")
    stays, reconnects, *crash = [await nats(node) for node in [*nodes[:2], *nodes]]
    _, continued, *abandoned = [(await fetch(client, "jobs"))[0] for client in [stays, reconnects, *crash]]

    closed = time.monotonic()
    for client in [reconnects, *crash]:
        await client.close()
    await asyncio.sleep(0.5)
    await stays.request(continued.reply, b"+WPI", TIMEOUT)
    again = await fetch(stays, "jobs", 3)

    assert time.monotonic() - closed >= 2
    assert {one.subject for one in again} == {one.subject for one in abandoned}
    assert (
        await stays.request("$JS.API.CONSUMER.MSG.NEXT.S.jobs", b'{"no_wait": true}', TIMEOUT)
    ).reply == ""


@pytest.mark.slow
async def test_a_worker_behind_a_leaf_keeps_its_job_when_the_link_ends(start, nats, tmp_path):
    port = free_port()
    hub = await start(top=f"leafnodes {{ listen: '127.0.0.1:{port}' }}")
    hub.kill()
    hub.config.write_text(hub.config.read_text().replace("jetstream {", "jetstream { domain: hub,"))
    hub.start()
    await hub.ready()
    await hub.api.create_stream("S", "s")
    await hub.api.create_consumer("S", "jobs", **LONG_JOBS)
    await hub.api.publish("s")
    leaf = Node(tmp_path, "l1", hub.http)
    leaf.configure([leaf], top=f"leafnodes {{ remotes: [{{ url: 'nats://127.0.0.1:{port}' }}] }}")
    leaf.start()
    subject = "$JS.hub.API.CONSUMER.MSG.NEXT.S.jobs"
    try:
        await leaf.ready()
        worker = await nats(leaf)
        await worker.subscribe("inbox")

        async def has_job():
            await worker.publish(subject, b'{"no_wait": true}', reply="inbox")
            return await pending(hub, "jobs") == [0]

        await until(has_job)
    finally:
        leaf.kill()

    status = await (await nats(hub)).request(subject, b'{"expires": 3000000000}', TIMEOUT)
    assert status.headers["Status"] == "408"


async def test_an_option_that_would_do_nothing_is_refused(node):
    await node.api.create_stream("S", "s")
    for option, value, more, reason in [
        ("disconnect_grace", "soon", {}, "a duration"),
        ("disconnect_grace", "-1s", {}, "a duration"),
        ("disconnect_grace", "1s", {"deliver_subject": "push"}, "only a pull consumer"),
        ("disconnect_grace", "1s", {"ack_policy": "all"}, "explicit"),
        ("nak_uses_backoff", "true", {}, "have a backoff"),
    ]:
        config = {"durable_name": "c", "ack_policy": "explicit", "metadata": {f"levee.{option}": value}}
        body = {"stream_name": "S", "config": config | more}
        assert reason in str(await node.api.jetstream("CONSUMER.CREATE.S.c", body, 400))


@pytest.mark.parametrize("metadata", [{}, PARTITIONED])
async def test_an_application_without_a_backoff_starts_although_a_kept_option_needs_one(node, metadata):
    async def options_after(**more):
        body = {"stream_name": "S", "config": {"durable_name": "c", "ack_policy": "explicit"} | more}
        info = await node.api.jetstream("CONSUMER.CREATE.S.c", body)
        return {key: value for key, value in info["config"]["metadata"].items() if key.startswith("levee.")}

    await node.api.create_stream("S", "s.*", metadata=metadata)
    others = {"levee.keep_options": "true", "levee.disconnect_grace": "2s"}
    options = others | {"levee.nak_uses_backoff": "true"}
    await options_after(backoff=[10**9], metadata=options)

    assert await options_after(backoff=[2 * 10**9]) == options
    assert await options_after() == others
