"""The Kafka, MQTT and HTTP listeners of `levee init`, with the clients that it prints."""

import json
import re
import subprocess
from pathlib import Path

from support.brokers import Levee, until
from support.harness import LEVEE, TIMEOUT, free_port

HOSTS = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}


def test_the_printed_clients_connect_also_to_an_added_server_and_after_a_new_password(servers, tmp_path):
    ports = {port: str(free_port()) for port in ("4222", "6222", "8222", "9092", "8883", "8443")}

    def with_free_ports(text: str) -> str:
        return re.sub(rf"(?<=[: ])({'|'.join(ports)})\b", lambda port: ports[port[0]], text)

    def shell(script: str, check: bool = True) -> subprocess.CompletedProcess:
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert done.returncode == 0 or not check, done
        return done

    def start(own: Path) -> None:
        """Stands in for the copy to /etc/levee."""
        node = Levee(own, own.name)
        node.store.mkdir()
        (node.store / ".levee-store").touch()
        config = (own / "levee.conf").read_text().replace("/etc/levee", str(own))
        node.config.write_text(with_free_ports(config).replace("/var/lib/levee", str(node.store)))
        node.start()
        servers.all.append(node)

    directory, place = tmp_path / "my prod", "--dir 'my prod'"
    printed = shell(
        f"{LEVEE} init n1={HOSTS['n1']} n2={HOSTS['n2']} --protocols kafka,mqtt,http {place}"
    ).stdout
    assert json.loads((directory / "app.json").read_text())["password"] not in printed
    for change in (f"add-server n3={HOSTS['n3']}", "change-password app", "check"):
        shell(f"{LEVEE} config {change} {place}")
    for name in HOSTS:
        start(directory / name)
    (directory / "ops.json").write_text(with_free_ports((directory / "ops.json").read_text()))
    status = f"{LEVEE} status --context 'my prod/ops.json'"
    until(lambda: re.search("is healthy: .*3 of 3 servers", shell(status, False).stdout))

    lines = re.findall(
        r"^  ((?:PASSWORD=|kcat|mosquitto_pub|curl).*)", with_free_ports(printed), re.MULTILINE
    )
    password, kafka, mqtt, curl = lines
    brokers = [f"at {host}:{ports['9092']}" for host in HOSTS.values()]
    until(lambda: all(broker in shell(f"{password}; {kafka}").stdout for broker in brokers))
    shell(f"{password}; echo paid | {kafka.replace(' -L ', ' -P -t orders ')}")
    assert shell(f"{password}; {kafka.replace(' -L ', ' -C -e -t orders ')}").stdout == "paid\n"
    for host in (HOSTS["n1"], HOSTS["n3"]):
        for line in (mqtt, f"{curl} --fail"):
            line = line.replace(HOSTS["n1"], host)
            shell(f"{password}; {line}")
            assert shell(f"PASSWORD=wrong; {line}", False).returncode != 0
