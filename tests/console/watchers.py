"""The three places in which an operator sees a cluster's problems: the console, `levee status` and alerts."""

import asyncio
import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import aiohttp
from support.harness import LEVEE, free_port, until

DEPLOY = Path(__file__).parents[2] / "deploy"


class Prometheus:
    """Runs the shipped rules without their delays. `ports` has the monitoring ports of each job's servers."""

    def __init__(self, directory, jobs):
        self.ports = {job: [free_port() for _ in range(count)] for job, count in jobs.items()}
        self.address = f"127.0.0.1:{free_port()}"
        rules = (DEPLOY / "monitoring/alerts.yml").read_text()
        (directory / "alerts.yml").write_text(re.sub(r" +for: \w+\n", "", rules))
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in ports]}]}
                for job, ports in self.ports.items()
            ],
        }
        (directory / "prometheus.yml").write_text(json.dumps(config))
        program = os.environ.get("LEVEE_PROMETHEUS") or shutil.which("prometheus")
        assert program, "Prometheus is not installed; deploy/test installs it"
        files = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data"]
        self.process = subprocess.Popen([program, *files, f"--web.listen-address={self.address}"])

    def stop(self):
        self.process.kill()
        self.process.wait()

    async def firing(self, http, job):
        """The severity of each alert that fires for a job, by name."""
        try:
            async with http.get(f"http://{self.address}/api/v1/alerts", raise_for_status=True) as response:
                alerts = [alert["labels"] for alert in (await response.json())["data"]["alerts"]]
        except aiohttp.ClientError:
            assert self.process.poll() is None, "Prometheus has ended"
            return {}
        return {labels["alertname"]: labels["severity"] for labels in alerts if labels["job"] == job}


class Watcher:
    """Watches the cluster of `node`, as `user` if it has accounts."""

    def __init__(self, prometheus, job, node, user=None):
        self.prometheus, self.job, self.node, self.user = prometheus, job, node, user
        self.api, self.alerts = node.api, {}

    async def status(self, *flags):
        login = ["--user", self.user, "--password", "pw"] if self.user else []
        process = await asyncio.create_subprocess_exec(
            LEVEE, "status", "--no-context", "-s", self.node.nats_url, *login, *flags, stdout=subprocess.PIPE
        )
        return (await process.communicate())[0].decode(), process.returncode

    async def look(self):
        """The console's problems, and the alerts."""
        overview = (await self.api.get("overview"))["problems"]
        return overview, await self.prometheus.firing(self.node.http, self.job)

    async def until(self, condition, wanted):
        try:
            await until(condition)
        except AssertionError as error:
            error.add_note(f"{self.job}, {wanted}: {await self.look()}\n{await self.status()}")
            raise

    async def sees(self, **texts):
        """Waits until all three places show a problem of each kind, the first two with the text."""
        if self.user and self.api is self.node.api:
            self.api = await self.node.login(self.user)

        async def are_alike():
            overview, firing = await self.look()
            shown = [
                next((one for one in overview if one["kind"] == kind and text in one["text"]), None)
                for kind, text in texts.items()
            ]
            if not all(one and one["since"] and one["runbook"] in firing for one in shown):
                return False
            printed, code = await self.status()
            rows = [line for line in printed.splitlines() if line.startswith(("error", "warning"))]
            for one, text in zip(shown, texts.values(), strict=True):
                if not any(
                    all(part in row for part in (one["severity"], one["runbook"], text)) for row in rows
                ):
                    return False
                is_error = one["severity"] == "error"
                assert firing[one["runbook"]] == ("critical" if is_error else "warning")
                assert code == 3 or not is_error, printed
                self.alerts[one["kind"]] = one["runbook"]
            return True

        await self.until(are_alike, texts)

    async def lists(self, **texts):
        """Like `sees`, without the alert: a rule on a rate misses what precedes its first scrape."""

        async def are_listed():
            overview, _ = await self.look()
            return all(
                any(one["kind"] == kind and text in one["text"] for one in overview)
                for kind, text in texts.items()
            )

        await self.until(are_listed, texts)
        printed, _ = await self.status()
        assert all(text in printed for text in texts.values()), printed

    async def sees_end(self, *kinds, healthy=True):
        """Waits until none of the three places shows these kinds, and `levee status` gives this verdict."""

        async def have_ended():
            overview, firing = await self.look()
            if any(one["kind"] in kinds for one in overview) or any(
                self.alerts[kind] in firing for kind in kinds
            ):
                return False
            printed, code = await self.status("--json")
            if code != (0 if healthy else 3):
                return False
            listed = {one["kind"] for one in json.loads(printed)["problem_details"]}
            return listed.isdisjoint(kinds)

        await self.until(have_ended, kinds)
