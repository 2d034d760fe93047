"""Turns the ways in which people write an SFTP address into the one URL of the settings. Pure.

| typed | URL |
|---|---|
| ``ann@nas:/volume1/dr``, ``sftp:ann@nas:/volume1/dr`` | ``sftp://ann@nas/volume1/dr`` |
| ``ann@nas:dr``, ``ann@nas:~/dr`` | ``sftp://ann@nas/~/dr`` |
| ``sftp://ann@acme.example@[::1]:23/my dr`` | ``sftp://ann%40acme.example@[::1]:23/my%20dr`` |

No error repeats the address, which may contain a password.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote, unquote

from threefold.kernel.errors import BadInput

_FORM: Final = "write sftp://USER@HOST/PATH, or with a port sftp://USER@HOST:PORT/PATH"
_SCHEME: Final = re.compile(r"(sftp|ssh|scp):(?P<slashes>//)?", re.IGNORECASE)
_HOST: Final = r"\[[0-9A-Fa-f:.]+\]|[\w.-]+"
_SERVER: Final = re.compile(rf"(?P<host>{_HOST})(?P<colon>:(?P<port>[0-9]+(?=/|$))?)?(?P<path>.*)")
_AS_FOR_SCP: Final = re.compile(rf"[^/]+@({_HOST}):|(?!(s3|gs|az):)({_HOST}):(~|/(?!/))", re.IGNORECASE)
_USER_AND_PASSWORD: Final = re.compile(r"[^/@\[]*:.*@|[^/\[]*:(?![0-9]*/).*@")  # the second: a user with an @


def names_sftp(text: str) -> bool:
    """Decide whether a value of ``--store`` means an SFTP server, and neither a bucket nor a local folder."""
    return bool(_SCHEME.match(text.strip()) or _AS_FOR_SCP.match(text.strip()))


def has_password(text: str) -> bool:
    """Decide whether a password follows the user. It may contain any character, also "?" and "/"."""
    scheme = _SCHEME.match(text)
    return bool(_USER_AND_PASSWORD.match(text, scheme.end() if scheme else 0))


def sftp_url(name: str, address: str) -> str:
    """Return the URL for the ``address`` of the store ``name``. Raises BadInput."""
    scheme = _SCHEME.match(address)
    is_url = bool(scheme and scheme["slashes"])
    rest = address[scheme.end() :] if scheme else address
    user = rest.partition("/")[0].rpartition("@")[0]
    if not user and scheme and re.match(r"/+[^/]+@", rest):
        raise BadInput(f"the address of store {name} needs exactly two slashes before its user", hint=_FORM)
    if not user:
        raise BadInput(f"the address of store {name} has no user", hint=_FORM)

    place = rest.removeprefix(f"{user}@")
    server = _SERVER.fullmatch(place)
    if server is None or ":" in server["path"].partition("/")[0]:
        raise BadInput(f"the address of store {name} has an invalid host", hint=f"{_FORM}; put IPv6 in brackets")
    if not server["colon"] and server["path"][:1] not in {"", "/"}:
        raise BadInput(f"the address of store {name} has an invalid host", hint=_FORM)
    if server["port"] and not is_url:
        raise BadInput(f"in the address of store {name}, the number can be a port or a folder", hint=_FORM)

    path = server["path"]
    if is_url:
        user = unquote(user)
        path = unquote(path)
    port = f":{server['port']}" if server["port"] else ""
    return f"sftp://{quote(user, safe='')}@{server['host'].lower()}{port}/{quote(_below_root(path))}"


def _below_root(path: str) -> str:
    """Return the path without outer slashes. It begins with "~" if it is relative to the user's home folder."""
    parts = [each for each in path.split("/") if each not in {"", "."}]
    is_relative = not path.startswith("/") or path.startswith("/./")  # the second is how Borg writes it
    if is_relative and parts[:1] != ["~"]:
        parts.insert(0, "~")
    return "/".join(parts)
