"""Parses the url and the host key of an SFTP store. Pure."""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote, urlsplit

from threefold.kernel.errors import BadInput

_PORT: Final = 22
_URL_HINT: Final = "it has the form sftp://user@host/path, sftp://user@host:2222/path or sftp://user@host/~/below/home"
_HOST_KEY_HINT: Final = (
    'it has the form "ssh-ed25519 SHA256:..."; `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the server prints '
    "the fingerprint"
)
_FINGERPRINT: Final = re.compile(r"(?:([a-z]\S+)\s+)?(SHA256:[A-Za-z0-9+/]{43})=?")
_PUBLIC_KEY: Final = re.compile(r"(\S+)\s+(AAAA(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]{2})(?:\s.*)?")


@dataclass(frozen=True, slots=True)
class SftpAddress:
    """The parts of a url. ``folder`` is absolute, or relative to the user's home, which itself is "."."""

    user: str
    host: str
    port: int
    folder: str


@dataclass(frozen=True, slots=True)
class HostKey:
    """A key by which the server proves its identity. ``kind`` is like "ssh-ed25519", or empty if it was not given."""

    kind: str
    fingerprint: str

    def __str__(self) -> str:
        return f"{self.kind} {self.fingerprint}".strip()


def sftp_address(name: str, url: str) -> SftpAddress:
    """Parse the url of store ``name``. Raises BadInput without repeating the url, which may contain a password."""
    try:
        parts = urlsplit(url.strip())
        port = _PORT if parts.port is None else parts.port
    except ValueError:
        raise BadInput(f"the url of store {name} has an invalid host or port", hint=_URL_HINT) from None
    if parts.password is not None:
        raise BadInput(f"the url of store {name} contains a password", hint="remove it: a url is shown and stored")
    if not (parts.username and parts.hostname and port):
        raise BadInput(f"the url of store {name} needs a user and a host", hint=_URL_HINT)
    path = unquote(parts.path)
    names = [each for each in path.split("/") if each not in {"", "."}]
    if parts.query or parts.fragment or ".." in names or not path.isprintable():
        raise BadInput(f"the url of store {name} has an invalid path", hint=_URL_HINT)
    is_below_home = names[:1] == ["~"]
    folder = "/".join(names[1:]) if is_below_home else "/" + "/".join(names)
    return SftpAddress(unquote(parts.username), parts.hostname, port, folder or ".")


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
