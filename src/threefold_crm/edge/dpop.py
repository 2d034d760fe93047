"""Proof of possession (DPoP, RFC 9449): proves that a request comes from the device that has the private key. Pure.

A proof is a JWS that the device signs for one request. It contains the method (``htm``), the address (``htu``), the
time (``iat``), a unique id (``jti``) and, if the session token is in the Authorization header, the token's hash
(``ath``). `check` verifies a proof for a request. The caller checks that the key belongs to an enrolled device
(`Proof.thumbprint`) and that the id was not used before (`Proof.spent_id`, stored until `Proof.forget_at`).

Only ES256 over P-256 is accepted: WebCrypto can make such keys non-extractable in every browser, and a single
algorithm excludes confusion attacks. The length is limited before parsing, the format is checked before the signature,
and the signature before any claim is used.
"""

from __future__ import annotations

import hashlib
import json
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Any, Final
from urllib.parse import urlsplit
from uuid import UUID

from joserfc.errors import JoseError
from joserfc.jwk import ECKey
from joserfc.jws import JWSRegistry

from threefold_crm.edge.edge_errors import BadProof

MAX_PROOF_LENGTH: Final = 2048  # characters; a P-256 proof for a long address has about 700
MAX_CLOCK_SKEW: Final = timedelta(seconds=60)
_KEPT: Final = 2 * MAX_CLOCK_SKEW  # longer than `iat` allows the proof, in case the clock is set back
_COORDINATE: Final = re.compile(r"[A-Za-z0-9_-]{43}")
_JTI: Final = re.compile(r"[A-Za-z0-9._~+/=-]{8,64}")
# Only the signature algorithm of the library is used: `_parse` parses the header itself and is stricter.
_ES256: Final = JWSRegistry.algorithms["ES256"]
_JWK: Final = frozenset({"kty", "crv", "x", "y"})
_LATEST: Final = 2**40
_AGAIN: Final = "make a new proof for each request (docs/reference/connect.md)"
_PORTS: Final = {"http": ":80", "https": ":443"}


@dataclass(frozen=True, slots=True)
class Proof:
    """A proof that is valid for this request."""

    thumbprint: str  # RFC 7638, of the device's public key
    jwk: dict[str, str]
    spent_id: UUID  # of key and jti together, so that no device can spend another's ids
    forget_at: datetime


def check(header: str, *, method: str, address: str, now: datetime, token: str | None = None) -> Proof:
    """Verify a proof. ``address``: scheme, host and path as the client sees them. Raises BadProof."""
    jose, claims, thumbprint = _parse(header)
    if claims.get("htm") != method:
        raise BadProof("the proof is for another method", hint=_AGAIN)
    if not isinstance(claims.get("htu"), str) or _normalized(claims["htu"]) != _normalized(address):
        raise BadProof("the proof is for another address", hint=f"htu has to be {address}")
    issued_at = claims.get("iat")
    # The comparison with `not` also rejects NaN.
    if not isinstance(issued_at, int | float) or isinstance(issued_at, bool) or not 0 <= issued_at <= _LATEST:
        raise BadProof("the proof has no valid time (iat)", hint=_AGAIN)
    if abs(issued_at - now.timestamp()) > MAX_CLOCK_SKEW.total_seconds():
        raise BadProof("the proof is too old, or from the future", hint="compare the device's clock with `now`")
    jti = claims.get("jti")
    if not isinstance(jti, str) or not _JTI.fullmatch(jti):
        raise BadProof("the proof has no usable jti", hint="8 to 64 characters, random, new for each request")
    if token is not None and claims.get("ath") != token_hash(token):
        raise BadProof("the proof is for another session", hint="ath is the token's SHA-256, base64url")
    jwk = {name: str(jose["jwk"][name]) for name in sorted(_JWK)}
    digest = hashlib.sha256(f"{thumbprint}.{jti}".encode()).digest()
    return Proof(thumbprint, jwk, UUID(bytes=digest[:16]), datetime.fromtimestamp(float(issued_at), UTC) + _KEPT)


def token_hash(token: str) -> str:
    """The value of ``ath`` for a session token."""
    return urlsafe_b64encode(hashlib.sha256(token.encode()).digest()).rstrip(b"=").decode()


def _parse(header: str) -> tuple[dict[str, Any], dict[str, Any], str]:
    """Parse a proof and verify its signature. Returns its header, its claims and the thumbprint of its key."""
    if not header:
        raise BadProof("the request has no proof", hint="send the DPoP header; in a browser, reload the page")
    if len(header) > MAX_PROOF_LENGTH:
        raise BadProof("the proof is too long", hint=f"at most {MAX_PROOF_LENGTH} characters, and one DPoP header")
    try:
        head, body, signature = header.split(".")
        jose, claims = _json(head), _json(body)
    except (ValueError, RecursionError):
        raise BadProof("the proof is not a signed JSON web token", hint=_AGAIN) from None
    if jose.get("typ") != "dpop+jwt" or jose.get("alg") != "ES256" or not set(jose) <= {"typ", "alg", "jwk"}:
        raise BadProof("the proof's header must be dpop+jwt with ES256", hint=_AGAIN)
    jwk = jose.get("jwk")
    if not isinstance(jwk, dict) or set(jwk) & {"d", "k", "p", "q"}:
        raise BadProof("the proof must carry the public key, and only it", hint="never send a private key anywhere")
    if jwk.get("kty") != "EC" or jwk.get("crv") != "P-256":
        raise BadProof("the device's key must be on the curve P-256", hint=_AGAIN)
    x, y = jwk.get("x"), jwk.get("y")
    if not (isinstance(x, str) and isinstance(y, str) and _COORDINATE.fullmatch(x) and _COORDINATE.fullmatch(y)):
        raise BadProof("the device's key is malformed", hint=_AGAIN)
    try:
        key, thumbprint = _key(x, y)
        valid = _ES256.verify(f"{head}.{body}".encode(), urlsafe_b64decode(signature + "=="), key)
    except (JoseError, ValueError):
        valid = False
    if not valid:
        raise BadProof("the proof's signature is invalid", hint=_AGAIN)
    return jose, claims, thumbprint


@lru_cache(maxsize=2048)
def _key(x: str, y: str) -> tuple[ECKey, str]:
    """The key and its thumbprint. Cached: importing a key takes half as long as verifying a signature."""
    key = ECKey.import_key({"kty": "EC", "crv": "P-256", "x": x, "y": y})
    return key, key.thumbprint()


def _json(part: str) -> dict[str, Any]:
    value = json.loads(urlsafe_b64decode(part + "=" * (-len(part) % 4)))
    return dict(value) if isinstance(value, dict) else {}


def _normalized(address: str) -> tuple[str, str, str]:
    """Scheme, host and path for comparison: lower case, without default port, query and fragment."""
    try:
        parts = urlsplit(address)
    except ValueError:
        return ("", "", address)
    return parts.scheme, parts.netloc.lower().removesuffix(_PORTS.get(parts.scheme, "\0")), parts.path or "/"
