"""Decides whether the access rules of a recovered server can admit any client on this machine.

The old server's rules may need what this machine lacks: TLS, a Unix socket, another address, or a system user. The
verdict errs towards "admits": a rule that cannot be judged here, such as an include or a host name, counts as open.
"""

from __future__ import annotations

import ipaddress
import pwd
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from threefold.engine.recover.conf_files.settings_files import effective
from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.output.sql_text import setting_list

_KINDS: Final = {
    "socket": {"local"},
    "plain": {"host", "hostnossl", "hostnogssenc", "hostgssenc"},
    "tls": {"host", "hostssl", "hostnogssenc"},
}
_LOOPBACK: Final = {"localhost": ("127.0.0.1", "::1")}
_OFF: Final = {"off", "of", "false", "f", "no", "n", "0"}


def why_closed(data_dir: Path) -> str:
    """Why no client can log in, with the remedy. Empty if some rule may admit one."""
    hba = data_dir / "pg_hba.conf"
    try:
        settings, text = effective(data_dir), hba.read_text(errors="replace")
    except OSError:
        return ""
    if may_admit(text, settings):
        return ""
    addresses = settings.get("listen_addresses", "localhost")
    ways = [
        f"it listens on {addresses or 'no address'}",
        *["has no Unix socket"] * (not settings.get("unix_socket_directories", "default")),
        *["has no TLS"] * (not _has_tls(settings)),
    ]
    return f"no rule in {hba} fits this machine, where {' and '.join(ways)}"


def may_admit(hba: str, settings: Mapping[str, str]) -> bool:
    """Whether a client can reach a rule of ``hba`` that admits it to a database."""
    try:
        rules = [shlex.split(line, comments=True) for line in re.sub(r"\\\r?\n", "", hba).splitlines()]
    except ValueError:
        return True
    rules = list(filter(None, rules))
    if any(rule[0].startswith("include") or len(rule) < (4 if rule[0] == "local" else 5) for rule in rules):
        return True
    listed = setting_list(settings.get("listen_addresses", "localhost"))
    sources = [each for name in listed for each in (_LOOPBACK.get(name, [name]) if _is_local(name) else [None])]
    ways: list[tuple[str, str | None]] = [("socket", None)] * bool(settings.get("unix_socket_directories", "default"))
    ways += [(way, source) for source in sources for way in ("plain", *["tls"] * _has_tls(settings))]
    return any(_admits([rule for rule in rules if rule[0] in _KINDS[way]], source, settings) for way, source in ways)


def _admits(rules: Sequence[list[str]], source: str | None, settings: Mapping[str, str]) -> bool:
    """Follow the rules in their order. ``source``: the client's address; None if it can be any."""
    for kind, databases, users, *fields in rules:
        matches, rest = (True, fields) if kind == "local" else _match_address(fields, source)
        if matches is False or databases == "replication" or not rest:
            continue
        if rest[0] != "reject" and _can_succeed(users, rest, settings):
            return True
        if matches and databases == users == "all":
            return False
    return False


def _match_address(fields: list[str], source: str | None) -> tuple[bool | None, list[str]]:
    """Whether the rule's address includes the client (None: it may), and the fields after the address."""
    address, *rest = fields
    try:
        if "/" not in address:
            ipaddress.ip_address(address)
            mask, *rest = rest
            address = f"{address}/{int(ipaddress.ip_address(mask)).bit_count()}"
        return (ipaddress.ip_address(source) in ipaddress.ip_network(address, strict=False) if source else None), rest
    except ValueError:  # a host name, or a word such as samenet
        return address == "all" or None, rest


def _can_succeed(users: str, method: list[str], settings: Mapping[str, str]) -> bool:
    if method[0] == "cert" or any(option.startswith("clientcert=verify") for option in method):
        return bool(settings.get("ssl_ca_file"))
    if method == ["peer"] and users != "all" and re.fullmatch(r"[\w-]+", users):
        try:
            pwd.getpwnam(users)
        except KeyError:
            return False
    return True


def _has_tls(settings: Mapping[str, str]) -> bool:
    return settings.get("ssl", "off").lower() not in _OFF


def _is_local(address: str) -> bool:
    return is_loopback(f"[{address}]" if ":" in address else address)
