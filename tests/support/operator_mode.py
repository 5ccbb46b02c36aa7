"""Keys and JWTs for servers in operator mode."""

import base64
import binascii
import json
import struct
from subprocess import check_output

from support.services import unique


class NKey:
    """A new key of an operator (O), an account (A) or a user (U)."""

    def __init__(self, directory, kind):
        self.file = directory / unique("nkey")
        check_output(["openssl", "genpkey", "-algorithm", "ed25519", "-out", self.file])
        der = check_output(["openssl", "pkey", "-in", self.file, "-pubout", "-outform", "DER"])
        raw = bytes([(ord(kind) - ord("A")) << 3]) + der[-32:]
        self.public = base64.b32encode(raw + struct.pack("<H", binascii.crc_hqx(raw, 0))).decode()

    def issue(self, subject, claims=None, **nats):
        def encode(part):
            return base64.urlsafe_b64encode(part).decode().rstrip("=")

        standard = {"iat": 1, "iss": self.public, "sub": subject.public, "nats": {"version": 2, **nats}}
        claims = standard | (claims or {})
        parts, signed = ({"typ": "JWT", "alg": "ed25519-nkey"}, claims), self.file.with_suffix(".jwt")
        signed.write_text(".".join(encode(json.dumps(part).encode()) for part in parts))
        signature = check_output(
            ["openssl", "pkeyutl", "-sign", "-rawin", "-inkey", self.file, "-in", signed]
        )
        return f"{signed.read_text()}.{encode(signature)}"
