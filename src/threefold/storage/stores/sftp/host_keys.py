"""Parses the host key of an SFTP store. Pure."""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass
from typing import Final

from threefold.kernel.errors import BadInput

_HOST_KEY_HINT: Final = (
    'it has the form "ssh-ed25519 SHA256:..."; `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the server prints '
    "the fingerprint"
)
_FINGERPRINT: Final = re.compile(r"(?:([a-z]\S+)\s+)?(SHA256:[A-Za-z0-9+/]{43})=?")
_PUBLIC_KEY: Final = re.compile(r"(\S+)\s+(AAAA(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]{2})(?:\s.*)?")


@dataclass(frozen=True, slots=True)
class HostKey:
    """A key by which the server proves its identity. ``kind`` is like "ssh-ed25519", or empty if it was not given."""

    kind: str
    fingerprint: str

    def __str__(self) -> str:
        return f"{self.kind} {self.fingerprint}".strip()


def host_keys(name: str, setting: str) -> tuple[HostKey, ...]:
    """Parse ``host_key`` of store ``name``: fingerprints or public keys, separated by commas. Raises BadInput."""
    if not setting.strip():
        raise BadInput(f"host_key of store {name} is required", hint=_HOST_KEY_HINT)
    return tuple(_host_key(name, each.strip()) for each in setting.split(","))


def _host_key(name: str, text: str) -> HostKey:
    """Parse one fingerprint, or one line of a file such as ssh_host_ed25519_key.pub."""
    if found := _FINGERPRINT.fullmatch(text):
        return HostKey(found[1] or "", found[2])
    if found := _PUBLIC_KEY.fullmatch(text):
        digest = hashlib.sha256(base64.b64decode(found[2] + "==")).digest()
        return HostKey(found[1], "SHA256:" + base64.b64encode(digest).decode().rstrip("="))
    raise BadInput(f"invalid host_key of store {name}", hint=_HOST_KEY_HINT)
