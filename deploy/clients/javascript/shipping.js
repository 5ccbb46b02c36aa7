// The shop's worker in JavaScript, which ships each order.

import { env } from "node:process";
import { AckPolicy, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";

const servers = (env.NATS_URL ?? "nats://127.0.0.1:4222").split(",");
// A server that loses power closes no connection. Only unanswered pings show that it is gone.
const pings = env.SHOP_SHORT_WAITS === undefined ? {} : { pingInterval: 2000 };
// Without waitOnFirstConnect, the library forgets an address that refuses it at the start.
const nc = await connect({ servers, maxReconnectAttempts: -1, waitOnFirstConnect: true, ...pings });
const manager = await jetstreamManager(nc);
const replicas = Number(env.SHOP_REPLICAS ?? 3);
await manager.streams.add({ name: "ORDERS", subjects: ["orders.>"], num_replicas: replicas });
await manager.consumers.add("ORDERS", { durable_name: "shipping", ack_policy: AckPolicy.Explicit });
const shipping = await jetstream(nc).consumers.get("ORDERS", "shipping");

for await (const message of await shipping.consume()) {
  console.log("shipped", message.string());
  message.ack();
}
throw new Error("the library has stopped consuming");
