"""Connections to sinks and their credentials: TLS, HTTP/2, OAuth2, AWS signatures, and rotating secrets."""

import asyncio
import base64
import json
import re
import ssl
import subprocess
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from aiohttp import web
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived
from support.harness import Sink, basic, event, free_port, until
from test_attempts import TRIGGER, finish

MANUAL = Path(__file__).parents[2] / "deploy/docs/triggers.md"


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


async def test_deliveries_share_a_token_until_the_sink_refuses_it(node, sink):
    valid = "first"

    def respond(delivery):
        if delivery.path == "/token":
            return web.json_response({"access_token": valid, "token_type": "Bearer", "expires_in": 3600})
        if delivery.id == "bad":
            return web.Response(status=400, text=delivery.headers["authorization"])
        return 204 if delivery.headers["authorization"] == f"Bearer {valid}" else 401

    sink.respond = respond
    await node.create(TRIGGER, with_oauth2(sink, scope="a b"))
    await node.send([event(n) for n in range(20)])
    await finish(node)
    valid = "second"
    await node.send([event(n) for n in ["bad", *range(20, 40)]])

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


async def test_a_token_endpoint_has_the_guards_of_a_sink(node, sink):
    sink.respond = lambda _: web.Response(status=307, headers={"location": "/moved"})
    for url in (node.url, "bus:orders", sink.url.replace("//", "//user:pw@")):
        assert await refused_at(node, with_oauth2(sink, token_url=url)) == "/auth/oauth2/token_url"
    read = (await node.create(TRIGGER, with_oauth2(sink))).body
    assert read == with_oauth2(sink, client_secret="[redacted]")
    await node.request("PUT", TRIGGER, read, expect=200)
    read["auth"]["oauth2"]["token_url"] += "/other"
    assert await refused_at(node, read) == "/auth/oauth2/client_secret"

    await node.send(event(1))

    await fails_with(node, "307")
    by_name = with_oauth2(sink, token_url=f"http://localhost:{node.gateway}")
    await node.request("PUT", TRIGGER, by_name, expect=200)
    await fails_with(node, "is not allowed")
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


async def test_credentials_must_be_complete_and_of_one_kind(node, sink):
    aws = recipe("lambda", sink)["auth"]["aws"]
    for auth, pointer in [
        ({"aws": {"service": "lambda", "region": "eu-west-1"}}, "/auth/aws"),
        ({"aws": aws | {"session_token": "a\n"}}, "/auth/aws/session_token"),
        ({"aws": aws, "bearer": "t"}, "/auth"),
    ]:
        assert await refused_at(node, {"sink": sink.url, "auth": auth}) == pointer
    schemas = (await node.get("/v1/openapi.json"))["components"]["schemas"]
    assert {"aws", "oauth2"} < set(schemas["Auth"]["properties"])
    assert "onOutage" in schemas["DeliverySpec"]["properties"]
