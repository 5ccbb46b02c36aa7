"""The shop's webhook, to which a trigger sends each order, or each of the `parcels` or `payments`."""

import asyncio
import os
import sys

from aiohttp import ClientSession, web

GATEWAY = os.environ.get("GATEWAY_URL", "http://127.0.0.1:8080")
ADDRESS = os.environ.get("WEBHOOK_ADDRESS", "127.0.0.1:9000")
# Each bus presents plain messages as CloudEvents: those of the checkout, of the MQTT scanner, and of the Kafka till.
BUSES = {
    "shop": {"stream": "ORDERS", "subject": "orders.{type}", "wrap_raw": {"type": "new", "source": "/shop"}},
    "parcels": {"subject": "parcels.{type}", "bindings": True},
    "payments": {"stream": "payments", "subject": "kafka.payments.{type}", "bindings": True},
}
BUS = sys.argv[1] if sys.argv[1:] else "shop"


async def notify(request: web.BaseRequest) -> web.Response:
    # A payment is named by the key of its record.
    item = request.headers["ce-partitionkey"] if BUS == "payments" else await request.text()
    print("notified", item, flush=True)
    return web.Response(status=204)


async def main() -> None:
    host, port = ADDRESS.rsplit(":", 1)
    runner = web.ServerRunner(web.Server(notify))
    await runner.setup()
    await web.TCPSite(runner, host, int(port)).start()

    trigger = {"sink": f"http://{ADDRESS}", "from": "all"}
    async with ClientSession(GATEWAY, raise_for_status=True) as gateway:
        await gateway.put(f"/v1/buses/{BUS}", json=BUSES[BUS])
        await gateway.put(f"/v1/buses/{BUS}/triggers/webhook", json=trigger)
    await asyncio.Event().wait()


if BUS not in BUSES:
    sys.exit("usage: webhook.py [parcels|payments]")
asyncio.run(main())
