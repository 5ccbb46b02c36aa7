// With KafkaJS, creates a topic, produces the pairs of key and value on standard input, and prints what a group reads.
import { argv, stderr, stdin } from "node:process";
import { json } from "node:stream/consumers";
import kafkajs from "kafkajs";

const { CompressionTypes, Kafka, Partitioners } = kafkajs;
const [brokers, topic] = argv.slice(2);
const messages = (await json(stdin)).map(([key, value]) => ({ key, value }));
const logCreator = () => (entry) => stderr.write(`${JSON.stringify(entry.log)}\n`);
const kafka = new Kafka({ brokers: brokers.split(","), logCreator });

const admin = kafka.admin();
await admin.connect();
await admin.createTopics({ topics: [{ topic, numPartitions: 3 }] });
await admin.disconnect();

const producer = kafka.producer({ idempotent: true, createPartitioner: Partitioners.DefaultPartitioner });
const half = messages.length / 2;
await producer.connect();
await producer.send({ topic, messages: messages.slice(0, half) });
// KafkaJS has no other codec.
await producer.send({ topic, messages: messages.slice(half), compression: CompressionTypes.GZIP });
await producer.disconnect();

const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 100 });
const records = [];
await consumer.connect();
await consumer.subscribe({ topic, fromBeginning: true });
await new Promise((resolve, reject) => {
  const eachMessage = async ({ partition, message }) => {
    records.push([partition, Number(message.offset), String(message.key), String(message.value)]);
    if (records.length === messages.length) resolve();
  };
  consumer.run({ eachMessage }).catch(reject);
});
await consumer.disconnect();
console.log(JSON.stringify(records));
