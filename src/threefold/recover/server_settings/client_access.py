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

from threefold.kernel.network.loopback import is_loopback
from threefold.kernel.output.sql_text import setting_list
from threefold.recover.postgresql_conf import effective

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
        settings = effective(data_dir)
        text = hba.read_text(errors="replace")
    except OSError:
        return ""
    if may_admit(text, settings):
        return ""
    addresses = settings.get("listen_addresses", "localhost")
    ways = [f"it listens on {addresses or 'no address'}"]
    if not _has_socket(settings):
        ways.append("has no Unix socket")
    if not _has_tls(settings):
        ways.append("has no TLS")
    return f"no rule in {hba} fits this machine, where {' and '.join(ways)}"


def may_admit(hba: str, settings: Mapping[str, str]) -> bool:
    """Whether a client can reach a rule of ``hba`` that admits it to a database."""
    try:
        rules = [shlex.split(line, comments=True) for line in re.sub(r"\\\r?\n", "", hba).splitlines()]
    except ValueError:
        return True
    rules = list(filter(None, rules))
    if not all(_can_be_judged(rule) for rule in rules):
        return True
    for way, source in _ways_in(settings):
        of_this_way = [rule for rule in rules if rule[0] in _KINDS[way]]
        if _admits(of_this_way, source, settings):
            return True
    return False


def _can_be_judged(rule: Sequence[str]) -> bool:
    """Decide whether a line of pg_hba.conf is a whole rule, and no include."""
    min_fields = 4 if rule[0] == "local" else 5  # a rule for TCP also has an address
    return not rule[0].startswith("include") and len(rule) >= min_fields


def _ways_in(settings: Mapping[str, str]) -> list[tuple[str, str | None]]:
    """List how a client can connect: a key of `_KINDS`, and the client's address, or None if that can be any."""
    ways: list[tuple[str, str | None]] = []
    if _has_socket(settings):
        ways.append(("socket", None))
    for name in setting_list(settings.get("listen_addresses", "localhost")):
        sources: Sequence[str | None] = _LOOPBACK.get(name, [name]) if _is_local(name) else [None]
        for source in sources:
            ways.append(("plain", source))
            if _has_tls(settings):
                ways.append(("tls", source))
    return ways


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
        if not source:
            return None, rest
        return ipaddress.ip_address(source) in ipaddress.ip_network(address, strict=False), rest
    except ValueError:  # a host name, or a word such as samenet
        return address == "all" or None, rest


def _can_succeed(users: str, method: list[str], settings: Mapping[str, str]) -> bool:
    """Decide whether a rule's method, with its options, can authenticate one of its users on this machine."""
    if method[0] == "cert" or any(option.startswith("clientcert=verify") for option in method):
        return bool(settings.get("ssl_ca_file"))
    if method == ["peer"] and users != "all" and re.fullmatch(r"[\w-]+", users):
        try:
            pwd.getpwnam(users)
        except KeyError:
            return False
    return True


def _has_socket(settings: Mapping[str, str]) -> bool:
    return bool(settings.get("unix_socket_directories", "default"))


def _has_tls(settings: Mapping[str, str]) -> bool:
    return settings.get("ssl", "off").lower() not in _OFF


def _is_local(address: str) -> bool:
    return is_loopback(f"[{address}]" if ":" in address else address)
