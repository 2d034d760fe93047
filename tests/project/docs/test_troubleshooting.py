"""Each message on the troubleshooting page exists in Threefold's source, or in PostgreSQL's server program."""

from __future__ import annotations

import ast
from collections.abc import Iterator

from tests.support import ROOT
from tests.support.docs.pages import code_in, table_rows
from tests.support.postgres.cluster import binaries

PAGE = "docs/howto/troubleshoot.md"


def _quoted(column: str) -> set[str]:
    """The fixed parts of the messages in the tables that begin with this column."""
    messages = [message for cell, *_ in table_rows(PAGE, column) for message in code_in(cell)]
    assert messages
    return {part.strip() for message in messages for part in message.split("...")}


def _strings(node: ast.AST) -> Iterator[str]:
    """The string literals, without docstrings."""
    if isinstance(node, ast.Constant):
        yield str(node.value)
    elif isinstance(node, ast.JoinedStr):
        yield "".join(map(_fixed_text, node.values))
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from _strings(child)


def _fixed_text(part: ast.expr) -> str:
    if isinstance(part, ast.Constant):
        return part.value
    return "\n".join(["", *_strings(part), ""])


def test_each_message_of_threefold_is_in_the_source() -> None:
    strings = "\n".join(text for path in (ROOT / "src").rglob("*.py") for text in _strings(ast.parse(path.read_text())))
    assert {part for part in _quoted("message") if part not in strings} == set()


def test_each_message_of_postgresql_is_in_its_program() -> None:
    program = binaries(18).program("postgres").read_bytes()
    assert {part for part in _quoted("PostgreSQL's message") if part.encode() not in program} == set()
