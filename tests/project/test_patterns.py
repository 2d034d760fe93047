"""Regular expressions match the same text in every supported Python.

Python 3.11.2, which Debian 12 has, does not return to its position when the last repetition of `(?:...)*+` fails
halfway (CPython's issues 100061 and 106052). With an atomic group, `(?>...)*+`, it does, and needs no more memory.
"""

from __future__ import annotations

import re

import pytest

from tests.support import ROOT

_TOKEN = re.compile(r"\\.|\[(?:\\.|[^]\\])*]|\(\?>|\(|\)(?:[*+?]|\{[\d,]+})\+|\)")


def has_unsafe_group(line: str) -> bool:
    """Whether a group with a possessive quantifier is not atomic, or begins on another line."""
    opened = []
    for token in _TOKEN.findall(line):
        if token.startswith("("):
            opened.append(token)
        elif token.startswith(")"):
            opening = opened.pop() if opened else ""
            if token != ")" and opening != "(?>":
                return True
    return False


@pytest.mark.parametrize(
    ("pattern", "unsafe"),
    [(r"(?:ab?c)*+", True), (r"(?>a(?:bc){0,3}+)++", True), (r"(?>a(b)\))*+", False), (r"[()*+](?:a*+)*", False)],
)
def test_the_check_finds_unsafe_groups(pattern: str, unsafe: bool) -> None:
    assert has_unsafe_group(pattern) == unsafe


def test_each_group_with_a_possessive_quantifier_is_atomic() -> None:
    lines = ((path, line) for path in (ROOT / "src").rglob("*.py") for line in path.read_text().splitlines())
    assert [f"{path.name}: {line}" for path, line in lines if "+" in line and has_unsafe_group(line)] == []
