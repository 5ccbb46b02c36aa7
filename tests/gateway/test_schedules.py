"""Events on a timer."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from support.harness import until

BUS = "/v1/buses/orders"
TICK = {"schedule": "@every 1s", "type": "tick", "source": "/cron"}


@pytest.mark.parametrize("node", [("plain", "http"), ("partitioned", "http")], indirect=True)
async def test_a_schedule_outlives_a_purge_and_ends_when_it_is_deleted(node, sink):
    js = (await node.nats()).jetstream(timeout=60)
    await node.create(BUS + "/schedules/s", TICK)

    await js.purge_stream("BUS_orders")

    await node.create(BUS + "/triggers/t", {"sink": sink.url})
    assert len({delivery.id for delivery in await sink.wait(2)}) > 1
    await node.request("DELETE", BUS + "/schedules/s", expect=204)
    assert [one.name for one in await js.consumers_info("BUS_orders")] == ["trigger:orders:t"]


async def test_an_occurrence_that_an_outage_has_missed_fires_once(node):
    due = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=2)
    await node.create(BUS + "/schedules/s", TICK | {"schedule": f"@at {due.isoformat()}"})
    node.kill()
    await until(lambda: datetime.now(UTC) > due)

    node.start()
    await node.ready()

    js = (await node.nats()).jetstream(timeout=60)

    async def has_ended():
        info = await js.consumer_info("BUS_orders", "trigger:orders:schedule:s")
        return info.config.metadata["gateway.next"] == "never"

    await until(has_ended)
    [fired] = await node.messages("BUS_orders")
    assert datetime.fromisoformat(fired["headers"]["ce-time"]) == due


async def test_a_schedule_that_a_release_stored_fires_and_leaves_the_stream_when_applied(node, tmp_path):
    client = await node.nats()
    js = client.jetstream(timeout=60)
    config = json.loads((await client.request("$JS.API.STREAM.INFO.BUS_orders", timeout=60)).data)["config"]
    config |= dict.fromkeys(["allow_msg_schedules", "allow_msg_ttl", "allow_rollup_hdrs"], True)
    config["subjects"].append("schedules.orders.*")
    await client.request("$JS.API.STREAM.UPDATE.BUS_orders", json.dumps(config).encode(), timeout=60)
    headers = {"ce-specversion": "1.0", "ce-id": "s", "ce-type": "tick", "ce-source": "/cron"}
    headers |= {"Nats-Schedule": "@every 1s", "Nats-Schedule-Target": "bus.orders.tick", "Nats-TTL": "never"}
    await js.publish("schedules.orders.s", headers=headers)
    await node.messages("BUS_orders", 2)
    file = tmp_path / "exported.json"
    file.write_text(await node.levee("export", "--json"))

    await node.levee("apply", "-f", file)

    before = await node.messages("BUS_orders")
    assert {message["subject"] for message in before} == {"bus.orders.tick"}
    later = (await node.messages("BUS_orders", len(before) + 2))[len(before) :]
    assert len({message["headers"]["ce-id"] for message in later}) == len(later)
    assert await node.get(BUS + "/schedules") == {"s": TICK}


@pytest.mark.parametrize("node", [("partitioned", "http")], indirect=True)
async def test_a_schedule_of_a_partitioned_bus_is_exported_and_applied(node, tmp_path):
    await node.create(BUS + "/schedules/s", TICK)
    file = tmp_path / "exported.json"
    file.write_text(await node.levee("export", "--json"))
    await node.request("DELETE", BUS + "/schedules/s", expect=204)

    await node.levee("apply", "-f", file)

    assert await node.get(BUS + "/schedules") == {"s": TICK}


async def test_a_schedule_is_a_problem_while_its_bus_refuses_it(node):
    async def is_listed(expected):
        async with node.http.get(f"http://127.0.0.1:{node.monitoring}/problemz") as response:
            return ("schedule:s" in await response.text()) == expected

    js = (await node.nats()).jetstream(timeout=60)
    config = (await js.stream_info("BUS_orders")).config
    await js.update_stream(config.evolve(max_msg_size=1))

    await node.create(BUS + "/schedules/s", TICK)

    await until(lambda: is_listed(True))
    await js.update_stream(config)
    await until(lambda: is_listed(False))
    assert await node.messages("BUS_orders")
