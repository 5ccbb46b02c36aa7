"""`--check`, and errors in the file."""

import re
import subprocess

import pytest
from support.harness import LEVEE

VALID = """\
lease: 5s
connectors:
  orders:
    subject: in.{topic}
    kafka_source:
      brokers: ["127.0.0.1:1"]
      topics: [orders]
      sasl:
        mechanism: PLAIN
        username: ann
        password: hunter2
      properties:
        fetch.max.bytes: 1000000
  rows:
    bus: orders
    cloudevents:
      type: "{kind}"
    postgres_outbox:
      url: postgres://ann:hunter2@127.0.0.1:1/shop
      table: outbox
  jobs:
    subject: jobs
    redis_stream:
      url: redis://:hunter2@127.0.0.1:1
      key: jobs
"""


def check(tmp_path, text):
    (tmp_path / "c.yaml").write_text(text)
    command = [LEVEE, "connect", "-c", "c.yaml", "--check"]
    return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)


def test_a_valid_file_is_checked_without_any_server(tmp_path):
    result = check(tmp_path, VALID)

    assert (result.returncode, result.stdout) == (0, "c.yaml is valid: jobs, orders, rows\n"), result.stderr


@pytest.mark.parametrize(
    "parameters",
    [
        "sslmode=verify-full&sslrootcert=system",
        "sslmode=require&channel_binding=require&gssencmode=disable",
        "sslmode=disable&sslrootcert=missing",
        "schema=public&pgbouncer=true&connection_limit=1",
        "ssl=true&keepalives_count=3&client_encoding=utf8",
    ],
)
def test_the_usual_parameters_of_a_postgres_url_are_accepted(tmp_path, parameters):
    result = check(tmp_path, VALID.replace("1/shop", f"1/shop?{parameters}"))

    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    ("old", "new", "line", "cause"),
    [
        ("5s", "soon", 1, "expected a duration"),
        ("5s", "5ms", 1, "expected a duration"),
        ("in.{topic}", "in.{topc}", 4, "unknown field {topc}"),
        ("in.{topic}", "in.>", 4, "wildcards"),
        ("in.{topic}", "'{key}'", 4, "must not start"),
        ("topics:", "topic:", 7, 'unknown field "topic"; did you mean "topics"?'),
        ("[orders]", "[]", 7, "no topics"),
        ("[orders]", "orders", 7, "sequence"),
        ("PLAIN", "MD5", 9, "the mechanisms are"),
        ("password: hunter2", "password: {env: NO_SUCH_VARIABLE}", 11, "NO_SUCH_VARIABLE is not set"),
        ("password: hunter2", "password: {file: missing}", 11, "read missing"),
        ("password: hunter2", "password: {vault: hunter2}", 11, "{env: NAME}"),
        ("password: hunter2", "password: 20202", 11, "without quotes"),
        ("password: hunter2", "password: hunter2: x", 11, "mapping"),
        ("fetch.max.bytes", "fetch.most.bytes", 13, "No such configuration property"),
        ("fetch.max.bytes: 1000000", "enable.auto.commit: true", 13, "sets enable.auto.commit itself"),
        ("    bus: orders\n", "", 15, "either a subject or a bus"),
        ("type:", "Type:", 17, "lower-case"),
        ("1/shop", "port/shop", 19, "expected a URL"),
        ("1/shop", "1/shop?sslmode=require&sslcrl=hunter2", 19, 'parameter "sslcrl"'),
        ("1/shop", "1/shop?connect_timeout=hunter2", 19, 'parameter "connect_timeout"'),
        ("1/shop", "1/shop?gssencmode=require", 19, 'parameter "gssencmode"'),
        ("1/shop", "1/shop?password=a&hunter2=b", 19, "parameter 2 of the URL"),
        ("ann:hunter2@", "ann:a@b?hunter2=c@", 19, "parameter 1 of the URL"),
        ("1/shop", "1/shop?sslrootcert=missing", 19, "read missing"),
        ("postgres://ann:hunter2@127.0.0.1:1/shop", "host=127.0.0.1 service=a", 19, 'parameter "service"'),
        ("table: outbox", "table: outbox\n      tls: {ca_file: c.yaml}", 21, "no PEM certificate"),
        ("  jobs:", "  rows:", 21, "duplicate"),
        ("  jobs:", "  jobs.eu:", 22, "a name has"),
        ("redis://", "http://", 24, "expected a URL"),
        ("redis://", "redis+sentinel://", 24, "Sentinel is not supported"),
        ("1\n      key", "1?password=hunter2\n      key", 24, 'parameter "password"'),
        ("1\n      key", "1/first\n      key", 24, "database number"),
        ("      key: jobs\n", "", 24, "key"),
    ],
)
def test_an_error_names_its_line_and_no_secret(tmp_path, old, new, line, cause):
    result = check(tmp_path, VALID.replace(old, new))

    assert result.returncode == 2
    assert re.search(rf"c\.yaml.*line {line}\b", result.stderr) and cause in result.stderr, result.stderr
    assert "hunter2" not in result.stderr and "20202" not in result.stderr
