"""The steps of `test_server_changes.py` against three servers of Apache Kafka. Run them with `deploy/test --kafka-suites`."""

import contextlib
import signal

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from kafka import KafkaAdminClient, TopicPartition
from reference import apache_kafka
from support.brokers import until
from support.kafka_clients import Kafka, result
from test_server_changes import (
    test_a_lag_monitor_survives_a_move_of_the_coordinator,
    test_a_replica_is_in_sync_only_when_it_has_caught_up,
    test_groups_are_listed_without_an_error_while_a_server_stops_in_order,
    test_transactional_workers_continue_without_their_coordinators_server,
)

__all__ = [
    "test_a_lag_monitor_survives_a_move_of_the_coordinator",
    "test_a_replica_is_in_sync_only_when_it_has_caught_up",
    "test_groups_are_listed_without_an_error_while_a_server_stops_in_order",
    "test_transactional_workers_continue_without_their_coordinators_server",
]

OFFSETS = "__consumer_offsets"
PREFERRED = 0


class ApacheKafka:
    is_kafka = True

    def __init__(self, nodes):
        self.nodes = nodes

    def move_coordinator(self):
        """Elects another leader for each partition of the offsets."""
        kafka = Kafka(self.nodes)

        def partitions():
            return kafka.topics()[OFFSETS].partitions.values()

        orders = {one.id: [*one.replicas[1:], one.replicas[0]] for one in partitions()}
        with contextlib.closing(KafkaAdminClient(bootstrap_servers=kafka.bootstrap)) as admin:
            admin.alter_partition_reassignments({TopicPartition(OFFSETS, at): orders[at] for at in orders})
            until(lambda: all(one.replicas == orders[one.id] for one in partitions()))
            admin.elect_leaders(PREFERRED, {OFFSETS: list(orders)})

    def begin_orderly_stop(self, node):
        node.process.send_signal(signal.SIGTERM)

    def restart_throttled(self, node, topic, live):
        kafka = Kafka(live)
        kafka.alter(topic, leader_replication_throttled_replicas="*")
        rate = ConfigEntry(
            "leader.replication.throttled.rate", "4000000", incremental_operation=AlterConfigOpType.SET
        )
        for broker in live:
            resource = ConfigResource("broker", str(self.nodes.index(broker) + 1), incremental_configs=[rate])
            result(kafka.admin.incremental_alter_configs([resource]))
        node.start()


@pytest.fixture
def brokers():
    with apache_kafka(3) as nodes:
        yield ApacheKafka(nodes)
