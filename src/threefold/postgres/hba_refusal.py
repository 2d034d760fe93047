"""Reads a refusal by pg_hba.conf, and writes the line that admits the role. Pure."""

from __future__ import annotations

import ipaddress
import re
from contextlib import suppress
from typing import Final

from threefold.kernel.output.sql_text import identifier

SOCKET: Final = "[local]"  # PostgreSQL's word for the address of a client on a Unix socket


def is_access_rule(error: str) -> bool:
    """Decide from PostgreSQL's error text whether pg_hba.conf refused a login, and not a wrong password.

    Either the file has no line for the login, or the line has a method other than a password.
    """
    return "pg_hba.conf" in error or bool(re.search(r"(?<!password) authentication failed", error))


def client_address(error: str) -> str | None:
    """Extract the client's address, as the server saw it, from a refusal by pg_hba.conf in any language.

    Returns `SOCKET` for a Unix socket, and None if the text has no address.
    """
    for word in re.findall(r"\[local\]|[0-9a-f:.]{3,}", error.partition("pg_hba.conf")[2]):
        with suppress(ValueError):
            return word if word == SOCKET else str(ipaddress.ip_address(word))
    return None


def access_line(database: str, role: str, address: str, *, tls: bool) -> str:
    """Write the line of pg_hba.conf that admits the role from this one address, with its password."""
    plain = re.fullmatch(r"[a-z_][a-z0-9_]*", role) and role != "all"
    user = role if plain else identifier(role)
    if address == SOCKET:
        return f"local {database} {user} scram-sha-256"
    return f"{'hostssl' if tls else 'host'} {database} {user} {ipaddress.ip_network(address)} scram-sha-256"
