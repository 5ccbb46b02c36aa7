"""A cluster of Apache Kafka, with the JVM options of its start script."""

import contextlib
import subprocess
from concurrent.futures import ThreadPoolExecutor

from support.brokers import until
from support.harness import TIMEOUT, free_port
from support.kafka_clients import Kafka, properties
from support.services import KAFKA_JARS, Server

JAVA = ["java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{KAFKA_JARS}/*"]
TUNING = "-Xms1G -Xmx1G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"


class Broker(Server):
    def __init__(self, number, controllers, settings):
        super().__init__()
        self.kafka, self.file = self.port, self.directory / "server.properties"
        settings = {
            "process_roles": "broker,controller",
            "node_id": number,
            "controller_quorum_voters": ",".join(f"{at}@{address}" for at, address in controllers.items()),
            "controller_listener_names": "CONTROLLER",
            "listeners": f"PLAINTEXT://127.0.0.1:{self.port},CONTROLLER://{controllers[number]}",
            "log_dirs": self.directory / "data",
            "default_replication_factor": len(controllers),
            "offsets_topic_replication_factor": len(controllers),
            "offsets_topic_num_partitions": 3,
            "transaction_state_log_num_partitions": 3,
            "transaction_state_log_replication_factor": len(controllers),
            "transaction_state_log_min_isr": len(controllers) // 2 + 1,
            "group_initial_rebalance_delay_ms": 0,
            **settings,
        }
        self.file.write_text("\n".join(properties(settings)))
        self.command = [*JAVA, *TUNING.split(), "kafka.Kafka", self.file]

    @property
    def running(self):
        return self.process.poll() is None

    def start(self):
        storage = [
            "kafka.tools.StorageTool",
            "format",
            "--ignore-formatted",
            "-t",
            "A" * 21 + "g",
            "-c",
            self.file,
        ]
        subprocess.run([*JAVA, "-XX:TieredStopAtLevel=1", *storage], stdout=subprocess.DEVNULL, check=True)
        super().start()


@contextlib.contextmanager
def apache_kafka(count, **settings):
    controllers = {number + 1: f"127.0.0.1:{free_port()}" for number in range(count)}
    brokers = [Broker(number, controllers, settings) for number in controllers]
    with contextlib.ExitStack() as stack:
        # A broker opens its port only once the controllers have a quorum.
        with ThreadPoolExecutor() as pool:
            list(pool.map(stack.enter_context, brokers))
        until(lambda: len(Kafka(brokers).admin.list_topics(timeout=TIMEOUT).brokers) == count)
        yield brokers
