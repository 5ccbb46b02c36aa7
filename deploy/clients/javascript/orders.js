// Stores 1000 orders, each once, and then bills them until it is stopped.

import { env } from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { AckPolicy, JetStreamApiError, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { RequestError, TimeoutError, connect, nanos } from "@nats-io/transport-node";

const servers = (env.NATS_URL ?? "nats://127.0.0.1:4222").split(",");
const nc = await connect({ servers, maxReconnectAttempts: -1, pingInterval: 2000 });
const js = jetstream(nc);
const manager = await jetstreamManager(nc);
await manager.streams.add({ name: "ORDERS", subjects: ["orders.>"], num_replicas: 3 });
await manager.consumers.add("ORDERS", {
  durable_name: "billing",
  ack_policy: AckPolicy.Explicit,
  ack_wait: nanos(5000),
});
const billing = await js.consumers.get("ORDERS", "billing");

let next = 1;
const publisher = async () => {
  while (next <= 1000) await publish(next++);
};
await Promise.all(Array.from({ length: 100 }, publisher)); // Publishes in flight share a sync.
console.log("stored 1000 orders");

for (;;) {
  try {
    await billBatch();
  } catch (error) {
    console.error(`fetching again: ${error}`);
    await sleep(250);
  }
}

/** @param {number} order */
async function publish(order) {
  const deadline = Date.now() + 60_000; // Within the duplicate window.
  for (;;) {
    try {
      return await js.publish("orders.new", `order ${order}`, { msgID: `order-${order}` });
    } catch (error) {
      if (!isTemporary(error) || Date.now() > deadline) throw error;
      await sleep(250);
    }
  }
}

/** @param {unknown} error */
function isTemporary(error) {
  if (error instanceof JetStreamApiError) return error.status === 503; // Includes 60002.
  // The library reports "no responders" as JetStreamNotEnabled, whose cause is a RequestError.
  const noResponders = error instanceof Error && error.cause instanceof RequestError;
  return noResponders || error instanceof RequestError || error instanceof TimeoutError;
}

async function billBatch() {
  const acks = [];
  for await (const message of await billing.fetch({ max_messages: 100, expires: 1000 })) {
    console.log("billed", message.string()); // Your work, which may be repeated.
    acks.push(message.ackAck().catch((error) => console.error(`unconfirmed ack: ${error}`)));
  }
  await Promise.all(acks);
}
