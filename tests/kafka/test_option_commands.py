"""Options in files, dry runs, and the question before a change that cannot be undone."""

import json
import os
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


def test_a_dry_run_refuses_what_the_server_does(servers):
    (node,) = servers.start(jetstream="max_file: 1GB, limits { max_ack_pending: 2000 }")
    refused = [
        {"options": {"sync_site": "west"}},
        {"options": {"local_retention": "1h"}},
        {"options": {"republish": "confirmed"}, "allow_atomic": True, "republish": {"dest": "out.>"}},
        {"metadata": {"levee.compression": "zip"}},
        {"max_bytes": "2GB"},
        {"consumers": {"C": {"max_ack_pending": 3000}}},
        {"consumers": {"C": {"options": {"key": "token:9"}}}},
    ]
    node.api("STREAM.CREATE.OLD", name="OLD")
    files = [{name: one} for number, one in enumerate(refused) for name in ("OLD", f"NEW{number}")]
    files.append(
        {
            "A": {"sources": [{"name": "B"}], "subjects": ["a"]},
            "B": {"sources": [{"name": "A"}], "subjects": ["b"]},
        }
    )

    for streams in files:
        before = node.names()
        tried = apply(node, streams, "--dry-run")
        assert node.names() == before
        real = apply(node, streams)
        assert (tried.returncode, real.returncode) == (3, 1), streams
        assert tried.stderr == real.stderr

    assert apply(node, {"X": {"max_bytes": "900MB"}}).returncode == 0
    moved = {"X": {"max_bytes": "1MB"}, "Y": {"max_bytes": "900MB"}}
    assert [apply(node, moved, *flags).returncode for flags in (["--dry-run"], [])] == [0, 0]


def test_every_server_tries_the_placement(cluster, name):
    for node in cluster:
        assert apply(node, {name: {"replicas": 3, "options": {"partitions": 2}}}, "--dry-run").stderr == ""
        tried = apply(node, {name: {"placement": {"tags": ["moon"]}}}, "--dry-run")
        assert (tried.returncode, tried.stdout) == (3, "") and "no suitable peers" in tried.stderr
    assert cluster[0].names(name) == []


def test_a_dry_run_of_option_changes_nothing(node, name):
    node.create(name, metadata={"levee.compression": "s2"})
    assert apply(node, {name: {"consumers": {"C": {}}}}).returncode == 0

    for command, arguments, code, text in [
        ("set", ["compression=zstd"], 0, "Would set compression=zstd"),
        ("unset", ["compression"], 0, "Would remove compression"),
        ("set", ["--consumer", "C", "max_deliver=3"], 0, "Would set max_deliver=3"),
        ("set", ["--consumer", "C", "key=token:2"], 3, "levee.key"),
        ("set", ["sync_site=west"], 3, "site"),
        ("set", ["partitions=2"], 3, "no consumers"),
    ]:
        done = levee(node, "option", command, name, *arguments, "--dry-run")
        assert done.returncode == code and text in done.stdout + done.stderr, done

    assert options(node.info(name)) == {"compression": "s2"}
    assert options(node.api(f"CONSUMER.INFO.{name}.C")) == {}


def test_partitions_are_added_only_after_a_yes(node, name):
    node.create(name)
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stdin:
        keys.write(b"\nn\ny\n")
        for declined in (
            levee(node, "option", "set", name, "partitions=2", stdin=stdin),
            apply(node, {name: {"options": {"partitions": 2}}}, stdin=stdin),
            levee(node, "option", "set", name, "partitions=2"),
            apply(node, {name: {"metadata": {"levee.partitions": "2"}}}),
        ):
            assert declined.returncode == 1 and "can not be undone" in declined.stderr
        assert options(node.info(name)) == {}

        # Only the first of these asks.
        for arguments in (
            ["partitions=2"],
            ["partitions=2"],
            ["partitions=3", "--yes"],
            ["partitions=9", "--dry-run"],
        ):
            assert levee(node, "option", "set", name, *arguments, stdin=stdin).returncode == 0
    assert levee(node, "option", "set", name, "partitions=4", "--yes").returncode == 0
    assert options(node.info(name))["partitions"] == "4"


def test_compaction_and_permanent_settings_need_a_yes(node, name):
    node.create(name, subjects=[name, f"{name}.>"])
    before = node.info(name)["config"]

    for refused, effect in [
        (levee(node, "option", "set", name, "kafka.cleanup.policy=compact"), "would be compacted"),
        (apply(node, {name: {"options": {"kafka.cleanup.policy": "compact"}}}), "would be compacted"),
        (apply(node, {name: {"sealed": True}}), "would get sealed"),
        (apply(node, {name: {"deny_purge": True}}), "would get deny_purge"),
    ]:
        assert refused.returncode == 1 and effect in refused.stderr and "--yes" in refused.stderr, refused
    assert node.info(name)["config"] == before
