"""What real and simulated sites have in common."""

import json

SITES = ("east", "west")
# In seconds. An origin collects removals for 250 ms, so more frequent polls of its standby would be wasted.
FEED_DELAY = 0.3


def other(site):
    return SITES[1 - SITES.index(site)]


class Deployment:
    """Two linked sites of one server each. `processes` and `simulated` supply the clock, the transport and the commands."""

    async def ask(self, site, requests):
        """Sends pairs of a subject and a JSON value at once, and returns the responses."""
        encoded = [(subject, "" if body is None else json.dumps(body)) for subject, body in requests]
        responses = await self.requests(site, encoded)
        return [json.loads(text) if text else {"error": {"code": 503}} for text in responses]

    async def api(self, site, endpoint, body=None):
        return (await self.ask(site, [(f"$JS.API.{endpoint}", body)]))[0]

    async def wait(self, objections, seconds, pause=FEED_DELAY):
        """Polls until a function returns no objections or the time is over, and returns its last result."""
        deadline = self.now() + seconds
        while (found := await objections()) and self.now() < deadline:
            await self.sleep(pause)
            pause = min(2 * pause, 2)
        return found

    async def wait_for_outage(self):
        """The connection would survive a shorter cut, and deliver everything afterwards."""

        async def connected():
            return [
                site for site in SITES if (await self.api(site, "LEVEE.SITE.STATUS"))["links"][0]["connected"]
            ]

        assert not await self.wait(connected, 60), "the cut goes unnoticed"

    async def wait_for_link(self):
        async def unreachable():
            responses = [await self.ask(site, [(f"$JS.{other(site)}.API.INFO", None)]) for site in SITES]
            return [response for [response] in responses if "error" in response]

        # The next operation should come before the sites have settled.
        assert not await self.wait(unreachable, 60, pause=0.05), "the link does not come up"
