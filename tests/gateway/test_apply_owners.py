"""`levee apply` with resources that other files and people manage too."""

import asyncio
import itertools
import json
import os
import subprocess

from support.harness import LEVEE, TIMEOUT, basic, event, until

BUS = {"max_age": "7d", "schema_mode": "enforce", "transform": "del(.data.card)"}
TEAM = {"triggers": {"t": {"sink": "subject:out"}}}


def files(node, *buses, prefix=""):
    """The arguments for one file with each of these entries for the bus `orders`."""
    arguments = ["apply"]
    for number, bus in enumerate(buses):
        file = node.config.with_name(f"{prefix}{number}.json")
        file.write_text(json.dumps({"buses": {"orders": bus}}))
        arguments += ["-f", file]
    return arguments


async def test_an_entry_without_settings_leaves_its_bus_alone(start):
    node = await start()

    for entries in ([TEAM, BUS], [BUS, TEAM], [TEAM], [{}]):
        await node.levee(*files(node, *entries))
        assert await node.get("/v1/buses/orders") == BUS
    assert "described twice" in await node.levee(*files(node, BUS, TEAM, {"max_age": "1d"}), expect=2)

    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    await streams.delete_stream("BUS_orders")
    assert "created again" in await node.levee(*files(node, TEAM))
    assert (await streams.stream_info("BUS_orders")).config.max_age == 7 * 86400


async def test_files_give_the_same_bus_in_any_order_and_at_the_same_time(start):
    node = await start()
    streams = (await node.nats()).jetstream(timeout=TIMEOUT)
    entries = [BUS, TEAM, {"attempts": {}}]

    async def check_and_delete():
        assert await node.get("/v1/buses/orders") == BUS | {"attempts": {}}
        assert (await streams.stream_info("BUS_orders")).config.max_age == 7 * 86400
        await node.request("DELETE", "/v1/buses/orders", expect=204)

    for order in itertools.permutations(entries):
        await node.levee(*files(node, *order))
        await check_and_delete()
        for entry in order:
            await node.levee(*files(node, entry))
        await check_and_delete()
        await asyncio.gather(*(node.levee(*files(node, one, prefix=at)) for at, one in enumerate(order)))
        await check_and_delete()

    await node.levee(*files(node, *entries))
    assert "this removes attempts" in await node.levee(*files(node, {"attempts": None}))
    assert await node.get("/v1/buses/orders") == BUS | {"attempts": None}


async def test_an_apply_that_prints_unchanged_changes_nothing(start, sink):
    def users(partner="{subscribe: {deny: 'bus.orders.salary'}}"):
        partner = f"{{user: partner, password: pw, permissions: {partner}}}" if partner else ""
        return f"authorization {{ users: [{{user: ops, password: pw}}, {partner}] }}"

    node, ops = await start(top=users()), basic("ops")
    resources = {
        "/v1/buses/orders": {"max_age": "7d"},
        "/v1/buses/orders/types/salary": {"owner": "hr"},
        "/v1/buses/orders/triggers/t": {"sink": sink.url, "auth": {"bearer": "secret"}},
        "/v1/buses/orders/schedules/s": {"schedule": "@daily", "type": "tick", "source": "/cron"},
        "/v1/hooks/h": {"bus": "orders", "dialect": "bearer", "secrets": ["secret"]},
    }
    for path, spec in resources.items():
        await node.create(path, spec, basic("partner"))
    login, file = ["--user", "ops", "--password", "pw"], node.config.with_name("all.json")
    exported = await node.levee("export", "--json", *login)

    async def apply(text, *flags):
        file.write_text(text)
        return await node.levee("apply", "-f", file, *login, *flags)

    async def revisions():
        return [(await node.request("GET", path, headers=ops)).headers["etag"] for path in resources]

    before = await revisions()
    for text in (exported, exported.replace("[redacted]", "secret")):
        assert (await apply(text)).count(": unchanged") == len(resources)
    await node.send([event(1, "salary"), event(2)], headers=ops)
    assert [delivery.id for delivery in await sink.wait(1)] == ["2"]

    async def is_suspended():
        return (await node.get("/v1/buses/orders/triggers/t", ops))["status"]["state"] == "suspended"

    assert await revisions() == before
    assert "becomes its author" in await apply(exported, "--take-over", "--dry-run")

    await node.reload(top=users(None))
    await until(is_suspended)
    assert (await apply(exported)).count("it stays suspended") == 3
    assert (await apply(exported, "--take-over", "--dry-run")).count(": would be updated") == 3
    output = await apply(exported, "--take-over")
    assert output.count(": updated") == output.count('its author was "partner"') == 3
    await node.send(event(3), headers=ops)
    assert (await sink.wait(2))[1].id == "3"


async def test_a_changed_trigger_keeps_its_author_and_lends_nobody_its_permissions(start, sink):
    def user(name, denied):
        return f"{{user: {name}, password: pw, permissions: {{subscribe: {{deny: 'bus.orders.{denied}'}}}}}}"

    users = f"{{user: ops, password: pw}}, {user('partner', 'salary')}, {user('intern', 'price')}"
    node, ops = await start(top=f"authorization {{ users: [{users}] }}"), basic("ops")

    async def apply(name, path, **options):
        arguments = files(node, {"triggers": {"t": {"sink": sink.url + path}}})
        return await node.levee(*arguments, "--user", name, "--password", "pw", **options)

    await apply("partner", "/old")
    assert "trigger orders/t: updated" in await apply("ops", "/new")
    assert "--take-over" in await apply("intern", "/mine", expect=1)

    await node.send([event(1, "salary"), event(2)], headers=ops)
    assert [delivery.id for delivery in await sink.wait(1, "/new")] == ["2"]
    assert (await node.get("/v1/buses/orders/triggers/t", ops))["status"]["author"] == "partner"


async def test_a_put_keeps_the_author_unless_it_takes_over(start, sink):
    intern = "{user: intern, password: pw, permissions: {subscribe: {deny: x}}}"
    users = f"{{user: ops, password: pw}}, {{user: team, password: pw}}, {intern}"
    node, ops = await start(top=f"authorization {{ users: [{users}] }}"), basic("ops")
    trigger, hook = "/v1/buses/orders/triggers/t", {"bus": "orders", "dialect": "bearer"}
    tick = {"schedule": "@daily", "source": "/cron"}
    await node.create("/v1/buses/orders", headers=ops)

    async def status(path):
        return (await node.get(path, ops)).get("status", {})

    async def is_paused():
        return (await status(trigger))["state"] == "paused"

    sink.respond = lambda _: 204 if sink.received[1:] else 410
    await node.create(trigger, {"sink": sink.url}, basic("team"))
    await node.send(event(1), headers=ops)
    await until(is_paused)
    await node.request("PUT", trigger, {"sink": sink.url}, ops, expect=200)
    await sink.wait(2)

    for path, spec in [
        (trigger + "2", lambda n: {"sink": f"subject:out.{n}"}),
        ("/v1/hooks/h", lambda n: hook | {"secrets": [f"secret{n}"]}),
        ("/v1/buses/orders/schedules/s", lambda n: tick | {"type": f"tick{n}"}),
    ]:
        await node.create(path, spec(1), basic("team"))
        await node.request("PUT", path, spec(2), ops, expect=200)
        refusal = (await node.request("PUT", path, spec(3), basic("intern"), expect=403)).body["detail"]
        assert '"team"' in refusal and "keep_author=false" in refusal

        await node.request("PUT", path + "?keep_author=false", spec(3), basic("intern"), expect=200)
        await node.request("PUT", path, spec(4), basic("intern"), expect=200)


async def test_a_lost_consumer_is_restored_under_its_author_until_that_is_taken_over(start, sink):
    node = await start(top="authorization { users: [{user: ops, password: pw}, {user: team, password: pw}] }")
    streams = (await node.nats(user="ops", password="pw")).jetstream(timeout=TIMEOUT)

    async def apply(user, *flags):
        arguments = files(node, {"triggers": {"t": {"sink": sink.url}}})
        return await node.levee(*arguments, "--user", user, "--password", "pw", *flags)

    await apply("team")
    await streams.delete_consumer("BUS_orders", "trigger:orders:t")

    assert "trigger orders/t: updated\n  ! its consumer is missing" in await apply("ops")

    await node.send(event(1), headers=basic("ops"))
    await sink.wait(1)
    assert "trigger orders/t: unchanged" in await apply("ops")
    assert 'its author was "team"' in await apply("ops", "--take-over")


async def test_attempts_go_with_the_entry_that_had_them(node):
    await node.levee(*files(node, BUS | {"attempts": {}}))
    assert "this removes attempts" in await node.levee(*files(node, BUS))
    assert await node.get("/v1/buses/orders") == BUS

    await node.levee(*files(node, BUS | {"attempts": {}}))
    for outcome in ("updated", "unchanged"):
        assert f"bus orders: {outcome}" in await node.levee(*files(node, {"attempts": {}}))
    assert "it keeps attempts" in await node.levee(*files(node, BUS))


async def test_a_bus_that_undoes_an_edit_of_its_streams_is_updated(node):
    streams, bus = (await node.nats()).jetstream(timeout=TIMEOUT), BUS | {"attempts": {}}
    await node.levee(*files(node, bus))

    for name in ("BUS_orders", "ATTEMPTS_orders"):
        await streams.update_stream((await streams.stream_info(name)).config, max_age=3600)

        assert "bus orders: updated" in await node.levee(*files(node, bus))
        assert (await streams.stream_info(name)).config.max_age == 7 * 86400
        assert await node.levee(*files(node, bus)) == "bus orders: unchanged\n"


async def test_a_trigger_needs_no_permission_for_its_bus(start):
    team = "{user: team, password: pw, permissions: {publish: {deny: ['$JS.API.STREAM.*.BUS_orders']}}}"
    node = await start(top=f"authorization {{ users: [{{user: admin, password: pw}}, {team}] }}")
    await node.create("/v1/buses/orders", BUS, basic("admin", "pw"))

    output = await node.levee(*files(node, TEAM), "--user", "team", "--password", "pw")

    assert output == "bus orders: unchanged\ntrigger orders/t: created\n"


async def test_removed_settings_are_printed_and_a_terminal_is_asked(node):
    def at_terminal(answer, *flags):
        keyboard, terminal = os.openpty()
        with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
            keys.write(answer)
            command = [LEVEE, *files(node, {"replicas": 1}), "-s", node.nats_url, *flags]
            return subprocess.run(
                command, stdin=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False
            )

    for answer, flags in ((b"y\n", []), (b"n\n", ["--yes"])):
        await node.request("PUT", "/v1/buses/orders", BUS, expect=200)
        refused = at_terminal(b"\n")
        assert refused.returncode == 1 and "bus orders would lose transform" in refused.stderr
        assert await node.get("/v1/buses/orders") == BUS

        output = at_terminal(answer, *flags).stdout
        assert all(f'this removes {key}: "{value}"' in output for key, value in BUS.items())
        assert await node.get("/v1/buses/orders") == {"replicas": 1}


async def test_only_a_change_resumes_a_trigger_and_none_moves_it(node, sink):
    async def apply(secret, **more):
        return await node.levee(
            *files(node, {"triggers": {"t": {"sink": sink.url, "auth": {"bearer": secret}, **more}}})
        )

    async def is_paused():
        return (await node.status("t"))["state"] == "paused"

    await apply("old")
    pause = b'{"pause_until": "2100-01-01T00:00:00Z"}'
    await (await node.nats()).request("$JS.API.CONSUMER.PAUSE.BUS_orders.trigger:orders:t", pause, TIMEOUT)
    await until(is_paused)
    await node.send(event(1))

    for secret in ("[redacted]", "new"):
        assert "nats consumer resume BUS_orders trigger:orders:t" in await apply(secret)
        assert await is_paused()
    output = await apply("[redacted]", **{"from": "all"})

    assert "the change resumes it" in output and "keeps its position" in output
    assert "Bearer new" in (await sink.wait(1))[0].headers.values()


async def test_an_order_is_kept_or_its_change_is_refused_in_the_plan(node, sink):
    await node.create("/v1/buses/orders/triggers/t", {"sink": sink.url})
    metadata = {"name": "t", "annotations": {"kafka.eventing.knative.dev/delivery.order": "ordered"}}
    spec = {"broker": "orders", "subscriber": {"uri": sink.url}}
    manifest = node.config.with_name("knative.json")
    manifest.write_text(json.dumps({"kind": "Trigger", "metadata": metadata, "spec": spec}))
    ordered = {"sink": sink.url, "order": "key"}

    assert "stays unordered" in await node.levee("apply", "-f", manifest)
    assert "order can not be changed" in await node.levee(
        *files(node, {"triggers": {"t": ordered}}), expect=1
    )
    await node.create("/v1/buses/orders/triggers/ordered", ordered)
    assert "changes the keys" in await node.levee(*files(node, {"bindings": True}), "--dry-run", expect=3)
