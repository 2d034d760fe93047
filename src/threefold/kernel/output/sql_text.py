"""Quotes SQL identifiers and literals, and splits settings that are lists. Pure."""

from __future__ import annotations


def identifier(name: str) -> str:
    """Quote a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    """Quote a text as an SQL string literal."""
    return "'" + text.replace("'", "''") + "'"


def plain_literal(text: str) -> str:
    """Quote a text as an SQL literal in printable ASCII, for a script of unknown encoding or read line by line."""
    escaped = (each if each.isascii() and each.isprintable() else f"\\U{ord(each):08X}" for each in _doubled(text))
    return f"E'{''.join(escaped)}'"


def _doubled(text: str) -> str:
    """Double the backslashes and single quotes of a text, as an ``E'...'`` literal needs."""
    return text.replace("\\", "\\\\").replace("'", "''")


def setting_list(setting: str) -> list[str]:
    """Split a list setting of PostgreSQL, such as ``shared_preload_libraries``."""
    return [part for each in setting.split(",") if (part := each.strip().strip('"'))]
