"""Real Kafka, Postgres and Redis servers on loopback, each with a plain port and with TLS."""

import itertools
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

import confluent_kafka
import confluent_kafka.admin
import psycopg
import redis

from support.harness import TIMEOUT, free_port
from support.kafka_clients import offsets_of

KAFKA_JARS = Path(os.environ.get("LEVEE_BUILD_DIR", Path.home() / ".cache/levee")) / "kafka"
PASSWORD = "s3cr3t-pw"
_numbers = itertools.count()


def unique(prefix):
    return f"{prefix}{next(_numbers)}"


class Certificates:
    """An authority, and a certificate for 127.0.0.1 that servers and clients share."""

    def __init__(self, directory):
        self.ca, self.cert, self.key = (str(directory / name) for name in ("ca.pem", "cert.pem", "cert.key"))
        self.other_ca = str(directory / "other.pem")
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
        # Python rejects an authority without its key usage.
        authority = "-addext keyUsage=critical,keyCertSign"
        for options in (
            f"-subj /CN=ca -out ca.pem -keyout ca.key {authority}",
            f"-subj /CN=other -out other.pem -keyout other.key {authority}",
            (
                "-subj /CN=test -out cert.pem -keyout cert.key -CA ca.pem -CAkey ca.key"
                " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false"
            ),
        ):
            subprocess.run(f"{new} {options}".split(), cwd=directory, check=True, capture_output=True)
        self.mutual = {"ca_file": self.ca, "cert_file": self.cert, "key_file": self.key}


class Server:
    stop_signal = signal.SIGKILL
    user = None

    def __init__(self):
        # Not below pytest's directory, which only its owner can enter.
        self.directory = Path(tempfile.mkdtemp(prefix="levee-connect-"))
        self.port, self.log, self.process = free_port(), self.directory / "log", None

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                self.command, stdout=log, stderr=log, cwd=self.directory, user=self.user
            )
        deadline = time.monotonic() + 3 * TIMEOUT
        while not self.is_ready():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.1)

    def is_ready(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self):
        self.process.send_signal(self.stop_signal)
        self.process.wait()

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.kill()
        shutil.rmtree(self.directory)


class Kafka(Server):
    """One broker in KRaft mode. `sasl` has TLS with PLAIN and SCRAM, and `mutual` wants a client certificate."""

    def __init__(self, certificates):
        super().__init__()
        self.plain = f"127.0.0.1:{self.port}"
        self.sasl, self.mutual, controller = (f"127.0.0.1:{free_port()}" for _ in range(3))
        listeners = f"PLAINTEXT://{self.plain},SASL_SSL://{self.sasl},SSL://{self.mutual}"
        keystore, properties = self.directory / "keystore.pem", self.directory / "server.properties"
        keystore.write_text(Path(certificates.key).read_text() + Path(certificates.cert).read_text())
        security = "org.apache.kafka.common.security"
        plain_login = f'{security}.plain.PlainLoginModule required user_ann="{PASSWORD}";'
        properties.write_text(f"""
            process.roles=broker,controller
            node.id=1
            controller.quorum.voters=1@{controller}
            controller.listener.names=CONTROLLER
            listeners={listeners},CONTROLLER://{controller}
            advertised.listeners={listeners}
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,SSL:SSL,CONTROLLER:PLAINTEXT
            log.dirs={self.directory}/data
            auto.create.topics.enable=false
            offsets.topic.replication.factor=1
            offsets.topic.num.partitions=1
            transaction.state.log.replication.factor=1
            transaction.state.log.min.isr=1
            transaction.state.log.num.partitions=1
            group.initial.rebalance.delay.ms=0
            log.cleaner.dedupe.buffer.size=2097152
            log.cleaner.backoff.ms=300
            num.network.threads=1
            num.io.threads=2
            ssl.keystore.type=PEM
            ssl.keystore.location={keystore}
            ssl.truststore.type=PEM
            ssl.truststore.location={certificates.ca}
            ssl.client.auth=required
            sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
            listener.name.sasl_ssl.plain.sasl.jaas.config={plain_login}
            listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={security}.scram.ScramLoginModule required;
        """)
        java = ["java", "-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{KAFKA_JARS}/*"]
        java.append("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")
        scram = f"SCRAM-SHA-512=[name=ann,password={PASSWORD}]"
        storage = ["kafka.tools.StorageTool", "format", "-t", "A" * 21 + "g", "-c", properties, "-S", scram]
        formatted = subprocess.run(java + storage, capture_output=True, text=True, check=False)
        assert formatted.returncode == 0, formatted.stdout + formatted.stderr
        self.command = [*java, "kafka.Kafka", properties]
        self.client = {"bootstrap.servers": self.plain, "log_level": 0}

    def topic(self, partitions=1, name=None, **config):
        name, admin = name or unique("topic"), self.admin()
        config = {key.replace("_", "."): str(value) for key, value in config.items()}
        new = confluent_kafka.admin.NewTopic(name, partitions, config=config)
        admin.create_topics([new], request_timeout=TIMEOUT)[name].result()
        return name

    def recreate(self, name):
        admin, deadline = self.admin(), time.monotonic() + TIMEOUT
        admin.delete_topics([name], request_timeout=TIMEOUT)[name].result()
        while name in admin.list_topics(timeout=TIMEOUT).topics:
            assert time.monotonic() < deadline
            time.sleep(0.05)
        self.topic(name=name)

    def admin(self):
        return confluent_kafka.admin.AdminClient(self.client)

    def producer(self, **config):
        defaults = {"enable.idempotence": True, "message.max.bytes": 4 << 20}
        return confluent_kafka.Producer({**self.client, **defaults, **config})

    def produce(self, topic, *records):
        """Each record is a value, or the arguments of `Producer.produce`."""
        producer, errors = self.producer(), []
        for record in records:
            arguments = record if isinstance(record, dict) else {"value": record}
            producer.produce(topic, **arguments, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT) == 0 and not any(errors), errors

    def consume(self, topic, is_complete):
        """Reads a topic from its beginning until `is_complete` accepts the records."""
        consumer = confluent_kafka.Consumer({**self.client, "group.id": unique("reader")})
        partitions = consumer.list_topics(topic, TIMEOUT).topics[topic].partitions
        beginning = confluent_kafka.OFFSET_BEGINNING
        consumer.assign([confluent_kafka.TopicPartition(topic, number, beginning) for number in partitions])
        records, deadline = [], time.monotonic() + TIMEOUT
        while not is_complete(records):
            assert time.monotonic() < deadline, f"{len(records)} records in {topic}"
            records += [record for record in consumer.consume(10_000, 0.1) if not record.error()]
        consumer.close()
        return records

    def committed(self, group, topic):
        consumer = confluent_kafka.Consumer({**self.client, "group.id": group})
        offset = offsets_of(consumer, [confluent_kafka.TopicPartition(topic, 0)])[0].offset
        consumer.close()
        return offset


class Postgres(Server):
    """The user `postgres` needs no password. `secure` needs TLS, a client certificate and a password."""

    # An immediate shutdown, after which Postgres recovers as from a crash.
    stop_signal = signal.SIGQUIT
    user = "postgres" if os.geteuid() == 0 else None

    def __init__(self, certificates):
        super().__init__()
        # Debian does not put the server's programs on the path.
        initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None) or shutil.which("initdb")
        for name, path in (("ca", certificates.ca), ("cert", certificates.cert), ("key", certificates.key)):
            shutil.copy(path, self.directory / name)
        (self.directory / "hba").write_text(
            "host all postgres 127.0.0.1/32 trust\n"
            "hostssl all secure 127.0.0.1/32 scram-sha-256 clientcert=verify-ca\n"
        )
        for path in [self.directory, *self.directory.iterdir()] if self.user else []:
            shutil.chown(path, self.user)
        create = [initdb, "--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", "data"]
        subprocess.run(create, cwd=self.directory, user=self.user, check=True, capture_output=True)
        settings = f"""listen_addresses=127.0.0.1 port={self.port} unix_socket_directories= fsync=off ssl=on
            ssl_ca_file=../ca ssl_cert_file=../cert ssl_key_file=../key hba_file={self.directory}/hba"""
        self.command = [Path(initdb).with_name("postgres"), "-D", "data"]
        self.command += [f"--{setting}" for setting in settings.split()]
        self.url = f"postgres://postgres@127.0.0.1:{self.port}/postgres"

    def is_ready(self):
        try:
            return self.execute("SELECT 1")
        except psycopg.OperationalError:
            return False

    def connect(self, **options):
        return psycopg.connect(self.url, sslmode="disable", **options)

    def execute(self, query, parameters=None):
        with self.connect(autocommit=True) as connection:
            return connection.execute(query, parameters).statusmessage

    def snapshot(self):
        """Restarts the server, and copies its files meanwhile."""
        self.kill()
        subprocess.run(["cp", "-a", "data", "snapshot"], cwd=self.directory, check=True)
        self.start()

    def go_back(self, promote):
        """Replaces the server with its snapshot, as a restored disk or as a standby that is promoted."""
        self.kill()
        shutil.rmtree(self.directory / "data")
        (self.directory / "snapshot").rename(self.directory / "data")
        if promote:
            (self.directory / "data/standby.signal").touch()
        self.start()
        if promote:
            self.execute("SELECT pg_promote()")

    def outbox(self, columns="payload text", id="bigint GENERATED ALWAYS AS IDENTITY"):
        name = unique("outbox")
        self.execute(f"""
            CREATE TABLE {name} (id {id} PRIMARY KEY,
                                 txid xid8 NOT NULL DEFAULT pg_current_xact_id(), {columns});
            CREATE INDEX ON {name} (txid)""")
        return name


class Redis(Server):
    """It needs a password, and on the TLS port a client certificate too."""

    def __init__(self, certificates):
        super().__init__()
        self.tls_port = free_port()
        self.command = f"""redis-server --bind 127.0.0.1 --port {self.port} --tls-port {self.tls_port}
            --requirepass {PASSWORD} --appendonly yes --tls-ca-cert-file {certificates.ca}
            --tls-cert-file {certificates.cert} --tls-key-file {certificates.key}""".split()
        self.url = f"redis://:{PASSWORD}@127.0.0.1:{self.port}"
        self.client = redis.Redis.from_url(self.url, protocol=2)

    def is_ready(self):
        try:
            return super().is_ready() and self.client.ping()
        except redis.ConnectionError:
            return False
