"""The shop's Kafka clients: `till` produces payments, and each `ledger` is a member of the group that books them."""

import itertools
import os
import sys
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

CONNECTION = {"bootstrap.servers": os.environ.get("KAFKA_BROKERS", "127.0.0.1:9092")}
if "SHOP_SHORT_WAITS" in os.environ:
    CONNECTION["reconnect.backoff.max.ms"] = "1000"
    # A server that loses power closes no connection. Only these timeouts show that it is gone.
    CONNECTION["socket.timeout.ms"] = "6000"
    CONNECTION["socket.connection.setup.timeout.ms"] = "2000"


def declare_topic() -> None:
    admin = AdminClient({**CONNECTION})
    replicas = int(os.environ.get("SHOP_REPLICAS", "3"))
    topic = NewTopic("payments", num_partitions=2, replication_factor=replicas)
    try:
        admin.create_topics([topic])["payments"].result()
    except KafkaException as error:
        if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
            raise


def till() -> None:
    def report(error: KafkaError | None, message: Message) -> None:
        if error:
            raise KafkaException(error)
        print("paid", (message.key() or b"").decode(), flush=True)

    declare_topic()
    # Without idempotence, the library's own retries can store a record twice.
    producer = Producer({**CONNECTION, "enable.idempotence": True})
    for number in itertools.count(int(time.time() * 1000)):
        producer.produce("payments", key=f"payment-{number}", value="9.90", on_delivery=report)
        producer.flush()
        time.sleep(0.5)


def ledger() -> None:
    declare_topic()
    consumer = Consumer({**CONNECTION, "group.id": "ledger", "auto.offset.reset": "earliest"})
    consumer.subscribe(["payments"])
    try:
        while True:
            message = consumer.poll(1)
            if message is None:
                continue
            if message.error():
                print(message.error(), file=sys.stderr)
            else:
                print("booked", (message.key() or b"").decode(), flush=True)
    finally:
        consumer.close()


match sys.argv[1:]:
    case ["till"]:
        till()
    case ["ledger"]:
        ledger()
    case _:
        sys.exit("usage: payments.py till|ledger")
