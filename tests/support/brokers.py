"""Real brokers on loopback: Levee, and Debian's mosquitto and nats-server as references."""

import inspect
import json
import os
import signal
import socket
import subprocess
import time
import urllib.request

from support import sites
from support.harness import LEVEE, TIMEOUT, free_port

MOSQUITTO = os.environ["LEVEE_MOSQUITTO"]
NATS_SERVER = os.environ["LEVEE_NATS_SERVER"]


def until(condition, timeout=TIMEOUT):
    """Polls until the condition returns something true, and returns that."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {timeout} s: {inspect.getsource(condition).strip()}"
        time.sleep(0.03)
    return result


def leader(nodes, stream):
    name = until(lambda: nodes[0].stream(stream)["cluster"].get("leader"))
    return next(node for node in nodes if node.name == name)


class Process:
    def __init__(self, directory, name):
        self.name, self.mqtt, self.process = name, free_port(), None
        self.launcher = []
        self.config, self.log, self.store = (directory / f"{name}.{end}" for end in ("conf", "log", "store"))

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*self.launcher, self.program, "-c", self.config], stdout=log, stderr=log
            )

    def kill(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        self.process.wait()

    def ready(self):
        def is_ready():
            assert self.process.poll() is None, self.log.read_text()
            try:
                return self.probe()
            except OSError:
                return False

        until(is_ready)


class Mosquitto(Process):
    program = MOSQUITTO

    def configure(self, _nodes, more=""):
        self.config.write_text(
            f"listener {self.mqtt} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\n{more}"
        )

    def probe(self):
        with socket.create_connection(("127.0.0.1", self.mqtt)):
            return True


class Levee(Process):
    program = LEVEE

    def __init__(self, directory, name):
        super().__init__(directory, name)
        self.port, self.route, self.monitoring, self.websocket = (free_port() for _ in range(4))

    def configure(self, nodes, top="", mqtt="", jetstream=""):
        routes = json.dumps([f"nats://127.0.0.1:{node.route}" for node in nodes])
        cluster = f"cluster {{ name: C, listen: '127.0.0.1:{self.route}', routes: {routes} }}"
        self.config.write_text(f"""
            server_name: {self.name}, listen: '127.0.0.1:{self.port}', http: '127.0.0.1:{self.monitoring}'
            jetstream {{ store_dir: '{self.store}', {jetstream} }}
            websocket {{ listen: '127.0.0.1:{self.websocket}', no_tls: true }}
            mqtt {{
              listen: '127.0.0.1:{self.mqtt}'
              {mqtt}
            }}
            {cluster if len(nodes) > 1 else ""}
            {top}
        """)

    def probe(self):
        return self.get("/healthz")

    def get(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.monitoring}{path}", timeout=TIMEOUT) as response:
            return json.load(response)

    def stream(self, name):
        streams = self.get("/jsz?streams=true")["account_details"][0]["stream_detail"]
        return next(stream for stream in streams if stream["name"] == name)

    def consumer_filters(self):
        """Those of each consumer, without the prefix of their stream."""
        streams = self.get("/jsz?consumers=true&config=true")["account_details"][0]["stream_detail"]
        consumers = [consumer for stream in streams for consumer in stream.get("consumer_detail", [])]
        return [
            {subject.removeprefix("$MQTT.message.") for subject in consumer["config"]["filter_subjects"]}
            for consumer in consumers
        ]

    def reload(self, **settings):
        def reloads():
            return self.log.read_text().count("Reloaded server configuration")

        before = reloads()
        self.configure([self], **settings)
        self.process.send_signal(signal.SIGHUP)
        until(lambda: reloads() > before)


class NatsServer(Levee):
    program = NATS_SERVER


class Brokers:
    """Starts brokers, and at the end kills them and shows their logs."""

    def __init__(self, directory):
        self.directory, self.all = directory, []

    def __enter__(self):
        return self

    def start(self, count=1, kind=Levee, **settings):
        nodes = [kind(self.directory, f"n{len(self.all) + number + 1}") for number in range(count)]
        for node in nodes:
            node.configure(nodes, **settings)
            node.start()
            self.all.append(node)
        for node in nodes:
            node.ready()
        return nodes

    def start_sites(self):
        """The linked sites east and west, of one server each."""
        nodes = [Levee(self.directory, name) for name in ("east", "west")]
        blocks = sites.links(self.directory, {node.name: [node.name] for node in nodes})
        for node in nodes:
            node.configure([node], f"levee {{ {blocks[node.name]} }}", jetstream=f"domain: {node.name}")
            node.start()
            self.all.append(node)
        for node in nodes:
            node.ready()
            until(lambda node=node: sites.is_linked(node))
        return nodes

    def __exit__(self, *_):
        for node in self.all:
            node.kill()
        for node in self.all:
            log = node.log.read_text()
            print(f"--- {node.name}\n{log[-3000:]}")
            assert "panicked" not in log
