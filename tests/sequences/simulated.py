"""Two sites in virtual time: a client of tests/simulation/scripted.rs."""

import ctypes
import json
import os
import subprocess
from contextlib import contextmanager

from deployment import Deployment, other

ADDR_NO_RANDOMIZE = 0x40000


@contextmanager
def simulated(directory):
    # Some hash tables are seeded with addresses. The child inherits this setting.
    ctypes.CDLL(None).personality(ADDR_NO_RANDOMIZE)
    settings = {"RUN": "1", "KIND": "scripted", "TRACE": "trace", "RESULT": "result"}
    print(f"the servers' trace is {directory / 'trace'}")
    with subprocess.Popen(
        [os.environ["LEVEE_SIMULATION"], "--exact", "one_run", "--ignored", "--nocapture"],
        env=os.environ | {f"LEVEE_SIM_{name}": value for name, value in settings.items()},
        cwd=directory,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield Simulated(process)
        finally:
            process.communicate()


class Simulated(Deployment):
    def __init__(self, process):
        self.process, self.nanos = process, 0
        self.step("sleep", millis=0)

    def step(self, action, **arguments):
        print(json.dumps({"do": action, **arguments}), file=self.process.stdin, flush=True)
        output = ""
        while line := self.process.stdout.readline():
            if line.startswith("{"):
                response = json.loads(line)
                self.nanos = response["now"]
                return response["result"]
            output += line
        raise AssertionError(f"the simulation has ended: {output.strip()}")

    def now(self):
        return self.nanos / 1e9

    async def sleep(self, seconds):
        self.step("sleep", millis=round(1000 * seconds))

    async def requests(self, site, requests):
        return self.step("requests", site=site, requests=requests)

    async def pull(self, site, subject, body):
        return self.step("pull", site=site, subject=subject, body=body)

    async def problems(self, site):
        return self.step("problems", site=site)

    async def site_command(self, site, command, stream=None):
        # A rejoin also creates missing standbys.
        failure = self.step("rejoin" if command == "protect" else command, site=site, stream=stream)
        if not (failure or stream or command == "promote"):
            standby = other(site) if command == "switchover" else site
            await self.api(standby, "LEVEE.SITE.PROTECT", {"from": other(standby)})
        return not failure, failure or ""

    async def backup(self, site):
        return self.step("backup", site=site, repository=site)

    async def restore(self, site, repository, **flags):
        return self.step("restore", site=site, repository=repository, **flags)

    def set_link(self, is_up):
        self.step("mend" if is_up else "cut")

    def save_disk(self, site):
        self.step("save_disk", site=site)

    async def start_from_saved_disk(self, site):
        self.step("start_from_saved_disk", site=site)
