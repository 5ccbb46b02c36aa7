"""Options in files, dry runs, and the question before a change that cannot be undone."""

import json
import subprocess

from support.harness import LEVEE, TIMEOUT


def levee(node, *arguments, stdin=subprocess.DEVNULL):
    command = [LEVEE, "-s", f"nats://127.0.0.1:{node.port}", "--no-context", *arguments]
    return subprocess.run(command, stdin=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False)


def apply(node, streams, *flags, **more):
    file = node.config.with_name("streams.json")
    file.write_text(json.dumps({"streams": streams}))
    return levee(node, "apply", "-f", file, *flags, **more)


def options(info):
    stored = info["config"]["metadata"]
    return {key.removeprefix("levee."): stored[key] for key in stored if key.startswith("levee.")}


def test_a_file_sets_options_and_leaves_the_others(node, name):
    node.create(name, metadata={"levee.compression": "s2"})
    consumers = {"C": {"options": {"nak_delays": ["1s", "5s"]}}}
    streams = {name: {"options": {"consumer.max_deliver": 5}, "consumers": consumers}}

    assert apply(node, streams, "--dry-run").stderr == ""
    assert apply(node, streams).stderr == ""

    assert options(node.info(name)) == {
        "compression": "s2",
        "consumer.max_deliver": "5",
        "keep_options": "true",
    }
    assert options(node.api(f"CONSUMER.INFO.{name}.C"))["nak_delays"] == "1s,5s"
    assert apply(node, streams).stdout.count("unchanged") == 2
    for wrong, cause in [
        ({"compresion": "s2"}, "did you mean compression?"),
        ({"compression": "zip"}, "takes zstd or s2"),
        ({"compression": None}, "has no value"),
        ({"dead_letter": "dead"}, "an option of consumers"),
        (["compression=s2"], "expected a mapping"),
    ]:
        assert cause in apply(node, {name: {"options": wrong}}).stderr
