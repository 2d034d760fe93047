"""A complete client of the CRM's API (crm-api.md). It needs `pip install cryptography`."""
# ruff: noqa: ANN001, ANN003, ANN201, ANN204, INP001, TID251

import base64
import hashlib
import http.client
import json
import secrets
import time
from urllib.parse import urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils


def b64(raw):
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


class Device:
    """Keep `key` (and `token`, while the session lasts): the key is the device."""

    def __init__(self, origin, key=None, token=None):
        self.origin, self.token = origin, token
        self.key = key or ec.generate_private_key(ec.SECP256R1())

    def proof(self, method, path):
        number = self.key.public_key().public_numbers()
        jwk = {
            "kty": "EC",
            "crv": "P-256",
            "x": b64(number.x.to_bytes(32, "big")),
            "y": b64(number.y.to_bytes(32, "big")),
        }
        said = {"htm": method, "htu": self.origin + path, "iat": int(time.time()), "jti": secrets.token_urlsafe(24)}
        if self.token:
            said["ath"] = b64(hashlib.sha256(self.token.encode()).digest())
        head = {"typ": "dpop+jwt", "alg": "ES256", "jwk": jwk}
        text = ".".join(b64(json.dumps(part).encode()) for part in (head, said))
        r, s = utils.decode_dss_signature(self.key.sign(text.encode(), ec.ECDSA(hashes.SHA256())))
        return f"{text}.{b64(r.to_bytes(32, 'big') + s.to_bytes(32, 'big'))}"

    def ask(self, method, target, body=None, **headers):
        """(status, headers, JSON); in a header's name _ stands for -."""
        site = urlsplit(self.origin)
        secure = site.scheme == "https"
        connection = (http.client.HTTPSConnection if secure else http.client.HTTPConnection)(site.netloc, timeout=60)
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        sent["DPoP"] = self.proof(method, target.partition("?")[0])
        if self.token:
            sent["Authorization"] = f"DPoP {self.token}"
        if body is not None:
            sent["Content-Type"] = "application/json"
        connection.request(method, target, None if body is None else json.dumps(body), sent)
        answer = connection.getresponse()
        content = answer.read()
        return answer.status, answer.headers, json.loads(content) if content else None

    def enrol(self, invitation, name, password):
        """`invitation`: what stands behind the # of the link."""
        body = {"token": invitation, "device": name, "password": password, "bearer": True}
        status, _, told = self.ask("POST", "/connect/enrol", body)
        if status != 201:
            raise SystemExit(f"{told['detail']}: {told.get('hint', '')}")
        self.token = told["token"]
