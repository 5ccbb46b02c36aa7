"""Which of the flags, the context and the variables names the server and the user of a command."""

import json
import subprocess

from support.harness import LEVEE, TIMEOUT


async def test_a_named_context_wins_over_the_variables_and_a_flag_over_both(start):
    node = await start(top="authorization { users: [{user: ops, password: pw}] }")
    file, invalid = node.config.with_name("context.json"), "http://not a server"

    def succeeds(context, *flags, **variables):
        file.write_text(json.dumps({"url": node.nats_url, "user": "ops", "password": "pw"} | context))
        command = [LEVEE, "option", "list", *flags]
        done = subprocess.run(command, env=variables, capture_output=True, timeout=TIMEOUT, check=False)
        return done.returncode == 0

    assert succeeds({}, "--context", file, NATS_URL=invalid, NATS_USER="other", NATS_PASSWORD="wrong")
    assert succeeds({"password": ""}, "--context", file, NATS_PASSWORD="pw")
    assert succeeds({"url": invalid}, "--context", file, "-s", node.nats_url)
    assert not succeeds({}, NATS_CONTEXT=str(file), NATS_URL=invalid)
