"""AWS Signature Version 4 for S3 (AWS General Reference), for the clients of the stores and for the storage server.

Pure.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from datetime import datetime
from hashlib import sha256
from typing import Final

ALGORITHM: Final = "AWS4-HMAC-SHA256"
DATE_FORMAT: Final = "%Y%m%dT%H%M%SZ"


def signing_key(secret: str, day: str, region: str, service: str) -> bytes:
    """Derive the Signature Version 4 key for one day, region and service from a secret access key."""
    key = f"AWS4{secret}".encode()
    for part in (day, region, service, "aws4_request"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def signature(key: bytes, text: str) -> str:
    """Sign the result of `string_to_sign` with a signing key, and return the signature in hexadecimal."""
    return hmac.digest(key, text.encode("latin-1"), "sha256").hex()


def string_to_sign(
    method: str, path: str, query: str, headers: Mapping[str, str], names: Sequence[str], *, payload: str, scope: str
) -> str:
    """Build the text that Signature Version 4 signs for a request.

    ``path`` and ``query`` are canonical. ``names`` are the signed headers, in lower case; their values are Latin-1.
    """
    lines = "".join([f"{name}:{_trim(headers.get(name, ''))}\n" for name in names])
    request = f"{method}\n{path}\n{query}\n{lines}\n{';'.join(names)}\n{payload}".encode("latin-1")
    return f"{ALGORITHM}\n{headers['x-amz-date']}\n{scope}\n{sha256(request).hexdigest()}"


def _trim(value: str) -> str:
    """Normalise a header's value for the signature: no blanks at its ends, and no runs of blanks."""
    return " ".join(value.split()) if "  " in value else value.strip()


class Signer:
    """Signs the requests to one host. Commits wait for it, so it formats a date once a second and a key once a day."""

    def __init__(self, host: str, region: str, access_key_id: str, secret_access_key: str) -> None:
        self._host, self._region, self._access_key_id, self._secret = host, region, access_key_id, secret_access_key
        self._second = -1
        self._date = self._scope = ""
        self.key = b""  # of the last request

    def sign(
        self, method: str, path: str, query: str, headers: Mapping[str, str], payload: str, now: datetime
    ) -> dict[str, str]:
        """Sign an S3 request, and return its ``headers`` together with those that the signature needs.

        ``payload`` is the SHA-256 of the body.
        """
        if now.timestamp() // 1 != self._second:
            self._set_date(now)
        signed = {"host": self._host, **headers, "x-amz-content-sha256": payload, "x-amz-date": self._date}
        names = sorted(signed)
        proof = signature(
            self.key, string_to_sign(method, path, query, signed, names, payload=payload, scope=self._scope)
        )
        terms = f"Credential={self._access_key_id}/{self._scope}, SignedHeaders={';'.join(names)}"
        signed["authorization"] = f"{ALGORITHM} {terms}, Signature={proof}"
        return signed

    def _set_date(self, now: datetime) -> None:
        """Format the date for the requests of this second, and derive a new signing key when the day changes."""
        self._second, self._date = int(now.timestamp()), now.strftime(DATE_FORMAT)
        if not self._scope.startswith(day := self._date[:8]):
            self._scope = f"{day}/{self._region}/s3/aws4_request"
            self.key = signing_key(self._secret, day, self._region, "s3")
