"""The shop's webhook, to which a trigger sends each order."""

import asyncio
import os

from aiohttp import ClientSession, web

GATEWAY = os.environ.get("GATEWAY_URL", "http://127.0.0.1:8080")
ADDRESS = os.environ.get("WEBHOOK_ADDRESS", "127.0.0.1:9000")


async def notify(request: web.BaseRequest) -> web.Response:
    print("notified", await request.text(), flush=True)
    return web.Response(status=204)


async def main() -> None:
    host, port = ADDRESS.rsplit(":", 1)
    runner = web.ServerRunner(web.Server(notify))
    await runner.setup()
    await web.TCPSite(runner, host, int(port)).start()

    # The bus presents the plain messages of the checkout's stream as CloudEvents.
    bus = {"stream": "ORDERS", "subject": "orders.{type}", "wrap_raw": {"type": "new", "source": "/shop"}}
    trigger = {"sink": f"http://{ADDRESS}", "from": "all"}
    async with ClientSession(GATEWAY, raise_for_status=True) as gateway:
        await gateway.put("/v1/buses/shop", json=bus)
        await gateway.put("/v1/buses/shop/triggers/webhook", json=trigger)
    await asyncio.Event().wait()


asyncio.run(main())
