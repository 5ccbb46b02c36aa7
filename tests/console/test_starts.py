"""A start that would serve the wrong data is refused with its remedy, which `-t` and `levee check` give beforehand."""

import os
import subprocess
import tempfile

import pytest
from support.harness import LEVEE, TIMEOUT, free_port

LISTEN = "listen: '127.0.0.1:-1'"


class Machine:
    """Runs servers with a working, a temporary and a home directory of its own."""

    def __init__(self, root):
        self.root, self.file, self.lasting = root, root / "levee.conf", root / "home/.local/state/levee"
        for name in ("work", "other", "tmp", "home"):
            (root / name).mkdir()
        (root / "nats-server").symlink_to(os.path.abspath(LEVEE))
        self.env = {**os.environ, "HOME": str(root / "home"), "TMPDIR": str(root / "tmp")}
        self.env.pop("XDG_STATE_HOME", None)

    def serve(self, *flags, program=LEVEE, cwd="work"):
        """Starts and stops a server, and returns its log."""
        options = {"cwd": self.root / cwd, "env": self.env, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen([program, "-a", "127.0.0.1", "-p", "-1", *flags], **options) as server:
            log = ""
            for line in server.stderr:
                log += line
                if "Server is ready" in line:
                    server.terminate()
        assert "Server is ready" in log, log
        return log

    def serve_file(self, text):
        self.file.write_text(text)
        return self.serve("-c", self.file)

    def refuses(self, text, remedy):
        self.file.write_text(f"{LISTEN}\n{text}")
        options = {"cwd": self.root / "work", "env": self.env, "timeout": TIMEOUT, "text": True}
        for words, code in [(["serve", "-t"], 1), (["check"], 3), (["serve"], 1)]:
            done = subprocess.run(
                [LEVEE, *words, "-c", self.file], capture_output=True, check=False, **options
            )
            printed = " ".join((done.stdout + done.stderr).split())
            assert (done.returncode, remedy in printed) == (code, True), done
        assert not self.lasting.exists()


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_the_default_store_depends_on_neither_the_directory_nor_the_name(machine):
    logs = [
        machine.serve(),
        machine.serve("-js", program=machine.root / "nats-server", cwd="other"),
        machine.serve_file("jetstream { max_file_store: 0, max_memory_store: 1MB }"),
    ]

    assert all(f'Store Directory: "{machine.lasting}/jetstream"' in log for log in logs), logs


def test_a_file_that_does_not_mention_jetstream_runs_none(machine):
    assert "Store Directory" not in machine.serve_file("ping_max: 3")
    assert not machine.lasting.exists()


@pytest.mark.parametrize("place", ["work/levee-data", "tmp/nats"])
def test_a_store_in_an_old_default_directory_is_not_passed_over(machine, place):
    old = machine.root / place
    machine.serve("-sd", old)
    line = f'store_dir: "{old}"'

    machine.refuses("jetstream: enabled", f"`{line}`")

    assert f'Store Directory: "{old}/jetstream"' in machine.serve_file(f"jetstream: enabled\n{line}")


@pytest.mark.parametrize(("place", "text"), [("levee-data", ""), ("data", "store_dir: data")])
def test_the_store_of_a_file_without_jetstream_is_not_passed_over(machine, place, text):
    old = machine.root / "work" / place
    machine.serve("-sd", old)

    machine.refuses(text, f'`jetstream {{ store_dir: "{old}" }}`')

    assert "Store Directory" not in machine.serve_file(f"{text}\njetstream: disabled")


@pytest.mark.parametrize(("place", "keys"), [("work/data", "store_dir: data"), ("tmp/nats", "")])
def test_streams_of_nats_server_are_not_passed_over(machine, place, keys):
    store = machine.root / place / "jetstream"
    (store / "$G/streams/ORDERS/msgs").mkdir(parents=True)

    machine.refuses(f"jetstream {{ {keys} }}", "`levee migrate")

    assert [entry.name for entry in store.iterdir()] == ["$G"]


def test_a_volume_that_is_not_mounted_is_not_passed_over(machine):
    records, mount_point = machine.root / "the volumes", (machine.root / "work").resolve()
    machine.env["LEVEE_VOLUMES_DIR"] = str(records)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as on_volume:
        machine.serve("-sd", f"{on_volume}/first")
        machine.serve("-sd", f"{on_volume}/second")
    # Unmounting takes privileges, so the record is moved to a plain directory.
    (record,) = records.rglob(".mounted")
    moved = records / mount_point.relative_to("/") / record.name
    moved.parent.mkdir(parents=True)
    record.rename(moved)

    machine.refuses("jetstream { store_dir: data }", f"`rm '{moved}'`")

    assert not (mount_point / "data").exists()
    moved.unlink()
    machine.serve_file("jetstream { store_dir: data }")


def test_a_cluster_gateway_needs_a_domain(machine):
    gateway = f"gateway {{ name: east, listen: '127.0.0.1:{free_port()}' }}"

    machine.refuses(f"jetstream {{}}\n{gateway}", '`domain: "east"`')

    machine.serve_file(f'jetstream {{ domain: "east" }}\n{gateway}')
