"""Quotes SQL identifiers and literals, and splits settings that are lists. Pure."""

from __future__ import annotations


def identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def plain_literal(text: str) -> str:
    """A literal in printable ASCII, for a script whose encoding is unknown or that is read line by line."""
    escaped = (each if each.isascii() and each.isprintable() else f"\\U{ord(each):08X}" for each in _doubled(text))
    return f"E'{''.join(escaped)}'"


def _doubled(text: str) -> str:
    return text.replace("\\", "\\\\").replace("'", "''")


def setting_list(setting: str) -> list[str]:
    """Split a list setting of PostgreSQL, such as ``shared_preload_libraries``."""
    return [part for each in setting.split(",") if (part := each.strip().strip('"'))]
