"""The health route of the gateway's port."""

import signal

import aiohttp
from support.harness import basic, event, until


async def test_health_fails_in_lame_duck_mode_while_events_are_still_stored(start):
    node = await start(
        top="lame_duck_grace_period: '5m', lame_duck_duration: '10m', authorization {user: u, password: p}"
    )
    await node.create("/v1/buses/orders", headers=basic("u", "p"))
    assert await node.get("/healthz") == {"status": "ok"}

    async def is_failing():
        return (await node.request("GET", "/healthz")).status == 503

    node.process.send_signal(signal.SIGUSR2)
    await until(is_failing)

    async with aiohttp.ClientSession() as new_connections:
        node.http = new_connections
        assert (await node.send(event(1), headers=basic("u", "p")))["seq"] == 1
