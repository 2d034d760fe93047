"""Parses the host key of an SFTP store, and decides whether two notations mean the same key. Pure.

A key is identified by its fingerprint. Code that compares two values of ``host_key`` compares their `fingerprints_of`.
"""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

from threefold.kernel.errors import BadInput

_HOST_KEY_HINT: Final = (
    'it has the form "ssh-ed25519 SHA256:..."; `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the server prints '
    "the fingerprint"
)
# `ssh-keygen -l` prints the key's size before the fingerprint, and a comment after it.
_FINGERPRINT: Final = re.compile(
    r"(?:(?P<kind>[a-z]\S+)\s+|[A-Z0-9]+\s+)?(?i:SHA256):(?P<digest>[A-Za-z0-9+/]{43})=?(?:\s(?!.*SHA256:).*)?"
)
_PUBLIC_KEY: Final = re.compile(r"(?P<kind>\S+)\s+(?P<body>AAAA(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2,4})={0,2}(?:\s.*)?")
# A line of known_hosts begins with hosts, such as "nas,[10.0.0.2]:23", or with their hash. "@revoked" is no host.
_HOST: Final = r"(?!(?i:SHA256):)[^\s,@]+"
_HOSTS: Final = re.compile(rf"(^|,)\s*{_HOST}(?:,{_HOST})*\s+(?=(?:ssh|ecdsa|sk)-\S+\s+AAAA)")


@dataclass(frozen=True, slots=True)
class HostKey:
    """A key by which the server proves its identity. ``kind`` is like "ssh-ed25519", or empty if it was not given."""

    kind: str = field(compare=False)
    fingerprint: str

    def __str__(self) -> str:
        return f"{self.kind} {self.fingerprint}".strip()


def host_keys(name: str, setting: str) -> tuple[HostKey, ...]:
    """Parse ``host_key`` of store ``name``: keys in any notation, separated by commas. Raises BadInput."""
    if not setting.strip():
        raise BadInput(f"host_key of store {name} is required", hint=_HOST_KEY_HINT)
    keys = _HOSTS.sub(r"\1", unquote(setting))
    return tuple(_host_key(name, each.strip()) for each in keys.split(","))


def fingerprints_of(setting: str) -> str:
    """Return a value of ``host_key`` in the one notation in which equal keys are equal. An invalid one is unchanged."""
    try:
        return ",".join(sorted({each.fingerprint for each in host_keys("", setting)}))
    except BadInput:
        return setting


def _host_key(name: str, text: str) -> HostKey:
    """Parse one fingerprint, or one line of a file such as ssh_host_ed25519_key.pub."""
    if found := _FINGERPRINT.fullmatch(text):
        return HostKey(found["kind"] or "", f"SHA256:{found['digest']}")
    if found := _PUBLIC_KEY.fullmatch(text):
        digest = hashlib.sha256(base64.b64decode(found["body"] + "==")).digest()
        return HostKey(found["kind"], "SHA256:" + base64.b64encode(digest).decode().rstrip("="))
    raise BadInput(f"invalid host_key of store {name}", hint=_HOST_KEY_HINT)
