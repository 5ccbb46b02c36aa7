"""A setting takes effect, is refused, or is reported."""

import json
import signal
import subprocess

from support.harness import LEVEE, TIMEOUT, until


def check(node):
    return subprocess.run([LEVEE, "-t", "-c", node.config], capture_output=True, text=True, check=False)


def user_denied(subject, action="publish"):
    permissions = json.dumps({action: {"deny": subject}})
    return f"authorization {{ users [{{ user: ann, password: pw, permissions: {permissions} }}] }}"


async def test_unknown_fields_are_ignored_while_jetstream_is_not_strict(node, nats):
    strict = node.config.read_text()
    node.kill()
    node.config.write_text(strict.replace("jetstream {", "jetstream { strict: false,"))
    node.start()
    await node.ready()
    client = await nats(node)
    requests = {
        "STREAM.CREATE.S": {"name": "S", "unknown": 1},
        "CONSUMER.CREATE.S.c": {"stream_name": "S", "config": {"durable_name": "c", "unknown": 1}},
        "STREAM.INFO.S": {"unknown": 1},
    }

    async def outcome():
        codes = set()
        for subject, body in requests.items():
            response = await client.request(f"$JS.API.{subject}", json.dumps(body).encode(), TIMEOUT)
            codes.add(json.loads(response.data).get("error", {}).get("err_code"))
        async with node.http.get(f"http://127.0.0.1:{node.monitoring}/jsz") as jsz:
            return codes, (await jsz.json())["config"].get("strict", False)

    assert await outcome() == ({None}, False)
    await node.reload()
    assert await outcome() == ({10025}, True)


async def test_a_file_that_would_lose_its_protection_is_refused(start):
    node = await start(top=user_denied("a"))

    for top, cause in [
        (user_denied("a.{{name()}}"), "would have no effect"),
        (user_denied("a") + "\nauthorization { timeout: 3 }", "would drop users or permissions"),
    ]:
        node.configure([node], top=top)
        checked = check(node)
        assert checked.returncode != 0 and cause in checked.stderr
        node.process.send_signal(signal.SIGHUP)
        await until(lambda cause=cause: cause in node.log.read_text())

    assert "Reloaded server configuration" not in node.log.read_text()


async def test_the_account_hash_in_a_deny_list_denies_that_subject_alone(start, nats):
    denied = "a.{{account-hash()}}"
    node = await start(top=f'{user_denied(denied, "subscribe")}\nmappings {{ private: "{denied}" }}')
    client = await nats(node, user="ann")
    inbox = await client.subscribe("a.*")

    for subject in "private", "a.public":
        await client.publish(subject)

    assert (await inbox.next_msg(TIMEOUT)).subject == "a.public"


async def test_a_new_key_must_name_a_token_that_a_subject_can_have(node):
    api, key = node.api, {"levee.key": "token:3"}
    await api.create_stream("SHORT", "short.*")
    await api.create_stream("ANY", "any.>")
    await api.create_stream("LONGER", "longer.*", subject_transform={"src": ">", "dest": "x.>"})
    await api.create_stream("COPY", "copy", sources=[{"name": "ANY"}])

    for stream in ("ANY", "LONGER", "COPY"):
        await api.create_consumer(stream, "kept", metadata=key)
    for stream, subject in [("SHORT", ""), ("ANY", "any.*")]:
        config = {"durable_name": "c", "ack_policy": "explicit", "filter_subject": subject, "metadata": key}
        body = {"stream_name": stream, "config": config}
        assert "end at token 2" in str(await api.jetstream(f"CONSUMER.CREATE.{stream}.c", body, 400))
    body = {"name": "P", "subjects": ["p.*"], "metadata": {**key, "levee.partitions": "2"}}
    assert "end at token 2" in str(await api.jetstream("STREAM.CREATE.P", body, 400))

    # The application of an existing consumer still starts.
    await api.jetstream("STREAM.UPDATE.ANY", {"name": "ANY", "subjects": ["any.*"]})
    await api.create_consumer("ANY", "kept", metadata=key)
