"""A bus is created while a server is down."""

import signal

from support.harness import event


async def test_a_bus_gets_three_replicas_while_one_of_three_servers_is_down(start):
    nodes = await start(3)
    # It needs all three, so they have joined.
    await nodes[0].create("/v1/buses/before")
    nodes[2].kill(signal.SIGTERM)

    await nodes[0].create("/v1/buses/orders")
    await nodes[1].send(event(1))

    client = await nodes[0].nats()
    info = await client.jetstream().stream_info("BUS_orders")
    await client.close()
    assert (info.config.num_replicas, info.state.messages) == (3, 1)
