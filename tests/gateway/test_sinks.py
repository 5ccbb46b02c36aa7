"""Connections to sinks and their credentials: TLS, HTTP/2, OAuth2, AWS signatures, and rotating secrets."""

import asyncio
import base64
import html
import json
import re
import ssl
import subprocess
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlsplit

import pytest
from aiohttp import web
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.retries.standard import ThrottledRetryableChecker
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived
from support.harness import Sink, basic, event, free_port, until
from test_attempts import TRIGGER, finish

MANUAL = Path(__file__).parents[2] / "deploy/docs/reference/triggers.md"


def self_signed(directory, name):
    """A server's TLS context, and its certificate, which is marked as an authority."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert"
    command += f" -subj /CN=sink -addext subjectAltName={name}"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "cert", directory / "key")
    return context, (directory / "cert").read_text()


async def fails_with(node, text):
    async def has_failed():
        return text in (await node.status("t")).get("last_error", {}).get("error", "")

    await until(has_failed)


async def refused_at(node, spec):
    return (await node.request("PUT", TRIGGER, spec, expect=400)).body["errors"][0]["pointer"]


@pytest.mark.usefixtures("without_hold")
async def test_a_self_signed_certificate_is_trusted_if_it_is_the_ca_and_has_the_name(node, tmp_path):
    tls, ca = self_signed(tmp_path, "IP:127.0.0.1")
    misnamed_tls, misnamed_ca = self_signed(tmp_path, "DNS:other.test")
    sinks = [await Sink().start(context) for context in (tls, misnamed_tls)]
    cases = {"right": (sinks[0], ca), "ca": (sinks[0], misnamed_ca), "name": (sinks[1], misnamed_ca)}
    for name, (sink, pem) in cases.items():
        spec = {"sink": f"https://127.0.0.1:{sink.port}", "auth": {"ca": pem}, "delivery": {"retry": 0}}
        await node.create(f"/v1/buses/orders/triggers/{name}", spec)

    await node.send(event(1))

    await sinks[0].wait(1)
    letters = await node.messages("DEAD_orders", 2)
    assert {letter["subject"] for letter in letters} == {"dead.orders.ca", "dead.orders.name"}
    for sink in sinks:
        await sink.runner.cleanup()


@pytest.mark.usefixtures("without_hold")
async def test_a_silent_http2_connection_is_replaced(node, tmp_path):
    (tls, ca), port, writers = self_signed(tmp_path, "IP:127.0.0.1"), free_port(), []
    tls.set_alpn_protocols(["h2"])

    async def serve(reader, writer):
        writers.append(writer)
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        while data := await reader.read(4096):
            for received in connection.receive_data(data):
                if isinstance(received, RequestReceived) and writer is not writers[0]:
                    connection.send_headers(received.stream_id, [(":status", "204")], end_stream=True)
            writer.write(connection.data_to_send())

    server = await asyncio.start_server(serve, "127.0.0.1", port, ssl=tls)
    delivery = {"timeout": "1s", "retry": 100, "backoffDelay": "1ms", "backoffPolicy": "linear"}
    await node.create(
        TRIGGER, {"sink": f"https://127.0.0.1:{port}", "auth": {"ca": ca}, "delivery": delivery}
    )

    await node.send(event(1))

    assert await finish(node) == [] and len(writers) > 1
    for each in [server, *writers]:
        each.close()


async def test_a_placeholder_begins_a_rotation_and_does_not_end_it(node, sink):
    def signed(*secrets):
        return {"sink": sink.url, "signing": {"secrets": secrets}}

    old, new = ("whsec_" + letter * 32 for letter in "ab")
    await node.create(TRIGGER, signed(old))
    await node.request("PUT", TRIGGER, signed("[redacted]", new), expect=200)

    assert await refused_at(node, signed("[redacted]")) == "/signing/secrets"
    await node.request("PUT", TRIGGER, signed(new), expect=200)


def with_oauth2(sink, **more):
    oauth2 = {"token_url": sink.url + "/token", "client_id": "shop", "client_secret": "hush&", **more}
    return {"sink": sink.url, "auth": {"oauth2": oauth2}}


@pytest.mark.parametrize(
    ("node", "refusal"), [(("plain", "http"), 401), (("partitioned", "http"), 403)], indirect=["node"]
)
@pytest.mark.usefixtures("without_hold")
async def test_deliveries_share_a_token_until_the_sink_refuses_it(node, sink, refusal):
    valid = "first"

    def respond(delivery):
        if delivery.path == "/token":
            return web.json_response({"access_token": valid, "token_type": "Bearer", "expires_in": 3600})
        if delivery.id == "bad":
            return web.Response(status=400, text=delivery.headers["authorization"])
        return 204 if delivery.headers["authorization"] == f"Bearer {valid}" else refusal

    sink.respond = respond
    await node.create(TRIGGER, with_oauth2(sink, scope="a b"))
    for n in range(20):
        await node.send(event(n, partitionkey=str(n)))
    await finish(node)
    valid = "second"
    for n in ["bad", *range(20, 40)]:
        await node.send(event(n, partitionkey=str(n)))

    [letter] = await finish(node)
    assert base64.b64decode(letter["headers"]["ce-knativeerrordata"]) == b"Bearer [redacted]"
    request, _ = sink.at("/token")
    assert request.body == b"grant_type=client_credentials&scope=a+b"
    assert request.headers["authorization"] == basic("shop", "hush%26")["authorization"]


async def test_a_token_is_renewed_when_it_expires(node, sink):
    sink.respond = lambda _: web.json_response({"access_token": "t", "expires_in": "1"})
    await node.create(TRIGGER, with_oauth2(sink, credentials_in_body=True))

    async def is_renewed():
        await node.send(event(len(sink.received)))
        return sink.at("/token")[1:]

    request = (await until(is_renewed))[0]
    assert ("client_secret", "hush&") in parse_qsl(request.body.decode())
    assert "authorization" not in request.headers


@pytest.mark.slow
async def test_a_valid_token_outlasts_a_failed_renewal_and_the_endpoint_gets_its_pause(node, sink):
    def respond(delivery):
        if delivery.path != "/token":
            return 204
        if sink.at("/token")[1:]:
            return web.Response(status=429, headers={"retry-after": "3600"})
        return web.json_response({"access_token": "first", "expires_in": "30"})

    sink.respond = respond
    await node.create(TRIGGER, with_oauth2(sink))
    sent = 0

    async def has_asked_again():
        nonlocal sent
        sent += 1
        await node.send(event(sent))
        return sink.at("/token")[1:]

    await until(has_asked_again)
    renewal = sink.at("/token")[1]

    async def has_expired():
        await has_asked_again()
        return "429" in (await node.status("t")).get("last_error", {}).get("error", "")

    await until(has_expired)
    assert sink.at("/")[-1].time > renewal.time and len(sink.at("/token")) == 2


async def test_a_token_endpoint_has_the_guards_of_a_sink(node, sink):
    sink.respond = lambda _: web.Response(status=307, headers={"location": "/moved"})
    for url in (node.url, "bus:orders", sink.url.replace("//", "//user:pw@")):
        assert await refused_at(node, with_oauth2(sink, token_url=url)) == "/auth/oauth2/token_url"
    read = (await node.create(TRIGGER, with_oauth2(sink))).body
    masked = read["auth"]["oauth2"]["token_url"]
    assert masked.startswith(sink.url + "/[redacted ")
    assert read == with_oauth2(sink, token_url=masked, client_secret="[redacted]")
    await node.request("PUT", TRIGGER, read, expect=200)
    read["auth"]["oauth2"]["token_url"] = sink.url + "/other"
    assert await refused_at(node, read) == "/auth/oauth2/client_secret"

    await node.send(event(1))

    await fails_with(node, "307")
    by_name = with_oauth2(sink, token_url=f"http://localhost:{node.gateway}")
    assert await refused_at(node, by_name) == "/auth/oauth2/token_url"
    assert {delivery.path for delivery in sink.received} == {"/token"}


def recipe(service, sink):
    """The manual's trigger for a service, with the mock in place of AWS."""
    blocks = re.findall(r"```json\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    [spec] = [json.loads(block) for block in blocks if f'"service": "{service}"' in block]
    return spec | {"sink": sink.url + urlsplit(spec["sink"]).path}


def check_signature(delivery, spec):
    """Signs the request again with AWS's own library, and returns the names of the signed headers."""
    aws = spec["auth"]["aws"]
    found = re.fullmatch(
        r".* Credential=(.*), SignedHeaders=(.*), Signature=(.*)", delivery.headers["authorization"]
    )
    headers = {name: delivery.headers[name] for name in found[2].split(";")}
    request = AWSRequest("POST", spec["sink"], headers, delivery.body)
    request.context["timestamp"] = headers["x-amz-date"]
    signer = SigV4Auth(
        Credentials(aws["access_key_id"], aws["secret_access_key"]), aws["service"], aws["region"]
    )
    signature = signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)
    assert (found[1], found[3]) == (signer.scope(request), signature)
    assert headers["x-amz-content-sha256"] == signer.payload(request)
    return set(headers)


async def test_the_lambda_recipe_invokes_a_function_until_it_succeeds(node, sink):
    sink.respond = lambda _: web.Response(
        headers={} if sink.received[1:] else {"x-amz-function-error": "Unhandled"}
    )
    spec = recipe("lambda", sink)
    spec["sink"] = spec["sink"].replace("billing", "billing%3Alive") + "?b=1&a=2"
    spec["auth"]["aws"]["session_token"] = "hush"
    shown = (await node.create(TRIGGER, spec)).body["auth"]["aws"]

    await node.send(event(1, data={"total": 5}))

    assert await finish(node) == [] and len(sink.received) == 2
    assert check_signature(sink.received[1], spec) >= {"host", "x-amz-security-token"}
    assert json.loads(sink.received[1].body)["data"] == {"total": 5}
    assert shown["secret_access_key"] == shown["session_token"] == "[redacted]"


@pytest.mark.usefixtures("without_hold")
async def test_the_kinesis_recipe_puts_a_record_although_it_is_throttled(node, sink):
    throttled = web.json_response({"__type": "ProvisionedThroughputExceededException"}, status=400)
    sink.respond = lambda _: 200 if sink.received[1:] else throttled
    spec = recipe("kinesis", sink) | {"delivery": {}}
    await node.create(TRIGGER, spec)

    await node.send(event(1, data={"total": 5}, partitionkey="k"))

    _, delivery = await sink.wait(2)
    assert check_signature(delivery, spec) >= {"content-type", "x-amz-target"}
    assert delivery.headers["content-type"] == "application/x-amz-json-1.1"
    record = json.loads(delivery.body)
    assert json.loads(base64.b64decode(record.pop("Data")))["data"] == {"total": 5}
    assert record == {"StreamName": "orders", "PartitionKey": "k"}


def with_aws(sink, service, **auth):
    keys = auth or {"access_key_id": "KEY", "secret_access_key": "SECRET"}
    aws = {"service": service, "region": "eu-west-1", **keys}
    return {"sink": sink.url + "/", "auth": {"aws": aws}, "delivery": {"backoffDelay": "1ms"}}


@pytest.mark.usefixtures("without_hold")
async def test_all_that_botocore_counts_as_throttling_is_retried(node, sink):
    names, refused = ThrottledRetryableChecker()._throttled_error_codes, set()

    def respond(delivery):
        if delivery.id in refused:
            return 200
        refused.add(delivery.id)
        return web.Response(status=400, text=f"<ErrorResponse><Error><Code>{delivery.id}</Code></Error>")

    sink.respond = respond
    await node.create(TRIGGER, with_aws(sink, "sns"))

    await node.send([event(name) for name in names])

    assert await finish(node) == [] and len(sink.received) == 2 * len(names)


@pytest.mark.parametrize(
    ("service", "name", "is_retried"),
    [
        ("lambda", "EFSIOException", True),
        ("kinesis", "ProvisionedThroughputExceededException", True),
        ("events", "InternalFailure", True),
        ("events", "MalformedDetail", False),
    ],
)
@pytest.mark.usefixtures("without_hold")
async def test_an_error_of_aws_is_judged_and_shown_by_its_type(node, sink, service, name, is_retried):
    failure = {
        "lambda": web.Response(status=410, headers={"x-amzn-errortype": name}),
        "kinesis": web.json_response({"FailedRecordCount": 1, "Records": [{"ErrorCode": name}]}),
        "events": web.json_response({"FailedEntryCount": 1, "Entries": [{"ErrorCode": name}]}),
    }
    sink.respond = lambda _: 200 if sink.received[1:] else failure[service]
    await node.create(TRIGGER, with_aws(sink, service))

    await node.send(event(1))

    assert (len(await finish(node)), len(sink.received)) == ((0, 2) if is_retried else (1, 1))
    await fails_with(node, name)


async def test_aws_credentials_are_renewed_from_a_file_that_the_operator_allows(start, sink, tmp_path):
    def write(key, expiration):
        keys = {"AccessKeyId": key, "SecretAccessKey": key + "-secret", "SessionToken": key + "-token"}
        file.write_text(json.dumps({"Version": 1, "Expiration": expiration, **keys}))

    def respond(delivery):
        token = delivery.headers["x-amz-security-token"]
        if token == "new-token":
            return web.Response(status=422, text=token) if delivery.id == "bad" else 200
        return web.json_response({"__type": "ExpiredTokenException"}, status=400)

    file, sink.respond = tmp_path / "aws.json", respond
    sources = [
        {"name": name, "file": str(file), "accounts": [to]} for name, to in [("own", "$G"), ("b", "B")]
    ]
    node = await start(gateway=f"allow_sinks: ['127.0.0.1'], aws_credentials: {json.dumps(sources)}")
    await node.create("/v1/buses/orders")
    for name in ("b", "unknown", str(file)):
        assert await refused_at(node, with_aws(sink, "events", credentials=name)) == "/auth/aws/credentials"
    spec = with_aws(sink, "events", credentials="own") | {"delivery": {"onOutage": "hold", "retry": 0}}
    await node.create(TRIGGER, spec)

    await node.send([event("good"), event("bad")])
    await fails_with(node, "their file can not be read")
    write("old", "2020-01-01T00:00:00+00:00")
    await fails_with(node, "they expired at 2020")
    write("revoked", "2100-01-01T00:00:00Z")
    await fails_with(node, "400 ExpiredTokenException")
    write("new", "2100-01-01T00:00:00Z")

    [letter] = await finish(node)
    assert base64.b64decode(letter["headers"]["ce-knativeerrordata"]) == b"[redacted]"
    check_signature(
        sink.received[-1], with_aws(sink, "events", access_key_id="new", secret_access_key="new-secret")
    )
    await node.reload()
    await node.send(event("later"))
    await fails_with(node, "allow this account none")


@pytest.mark.usefixtures("without_hold")
async def test_credentials_that_a_response_repeats_are_masked_everywhere(node, sink):
    def respond(delivery):
        given = delivery.headers.get("authorization") or delivery.headers["x-api-key"]
        forms = [given, json.dumps(given).replace("/", "\\/"), html.escape(given), quote(given, safe="")]
        return web.Response(status=400, text=" ".join(forms))

    sink.respond = respond
    await node.request("PUT", "/v1/buses/orders", {"attempts": {}}, expect=200)
    auths = [
        {"bearer": "hush/+&hush"},
        {"headers": {"x-api-key": 'hush"<hush'}},
        {"basic": {"username": "shop", "password": "hush???"}},
    ]
    for number, auth in enumerate(auths):
        await node.create(f"{TRIGGER}{number}", {"sink": sink.url, "auth": auth})

    await node.send(event(1))

    async def traced():
        text = json.dumps(await node.get("/v1/buses/orders/trace?id=1"))
        return text.count("[redacted]") == 12 and text

    letters = await node.messages("DEAD_orders", 3)
    kept = b"".join(base64.b64decode(one["headers"]["ce-knativeerrordata"]) for one in letters).decode()
    shown = kept + await until(traced) + node.log.read_text()
    assert kept.count("[redacted]") == 12 and "hush" not in shown and "c2hvcDpodXNo" not in shown


async def test_credentials_must_be_complete_and_of_one_kind(node, sink):
    aws = recipe("lambda", sink)["auth"]["aws"]
    for auth, pointer in [
        ({"aws": {"service": "lambda", "region": "eu-west-1"}}, "/auth/aws"),
        ({"aws": aws | {"session_token": "a\n"}}, "/auth/aws/session_token"),
        ({"aws": aws | {"credentials": "billing"}}, "/auth/aws"),
        ({"aws": aws, "bearer": "t"}, "/auth"),
    ]:
        assert await refused_at(node, {"sink": sink.url, "auth": auth}) == pointer
    schemas = (await node.get("/v1/openapi.json"))["components"]["schemas"]
    assert {"aws", "oauth2"} < set(schemas["Auth"]["properties"])
    assert "onOutage" in schemas["DeliverySpec"]["properties"]
