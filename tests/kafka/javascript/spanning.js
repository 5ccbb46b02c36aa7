// Works through a partitioned stream with nats.js, and prints each message that it acks: spanning.js URL STREAM COUNT

import assert from "node:assert/strict";
import process from "node:process";

import { AckPolicy, jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";

const [servers, stream, count] = [process.argv[2], process.argv[3], Number(process.argv[4])];
const connection = await connect({ servers });
const manager = await jetstreamManager(connection);
const consumers = manager.jetstream().consumers;

const config = { durable_name: "javascript", ack_policy: AckPolicy.Explicit };
assert.equal((await manager.consumers.add(stream, config)).num_pending, count);
const consumer = await consumers.get(stream, "javascript");

async function take(messages, most) {
  const taken = [];
  for await (const message of messages) {
    if (taken.push(message) === most) break;
  }
  return taken;
}

async function ack(message) {
  assert.ok(await message.ackAck());
  process.stdout.write(`${message.string()}\n`);
}

async function isListed() {
  const infos = await manager.consumers.list(stream).next();
  return infos.some((info) => info.name === "javascript");
}

const first = await take(await consumer.fetch({ max_messages: count / 2, expires: 10_000 }));
assert.equal(first.length, count / 2);
first[0].nak();
for (const message of first.slice(1)) await ack(message);

await manager.consumers.pause(stream, "javascript", new Date(Date.now() + 3_600_000));
assert.equal(await consumer.next({ expires: 1000 }), null);
await manager.consumers.resume(stream, "javascript");

for (const message of await take(await consumer.consume(), count / 2 + 1)) await ack(message);
const info = await consumer.info();
assert.deepEqual([info.num_pending, info.num_ack_pending], [0, 0]);

assert.ok(await isListed());
await consumer.delete();
assert.ok(!(await isListed()));

await assert.rejects(consumers.get(stream), /an ordered consumer needs one sequence/);
await connection.close();
