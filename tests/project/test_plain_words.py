"""Messages, help and pages say "protection service". "DRaaS server" is the term of the code and of the reference."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from tests.support import ROOT

SOURCE = ROOT / "src"
TERM = "DRaaS"
EXCEPTIONS = {
    "threefold/host/process_table.py": "with another description, `service install` would restart the installed unit",
    "threefold/protect/reports/stored_findings.py": "earlier releases read and write these words in the stores",
}
_TEXT_FILES = {".html", ".js", ".txt", ".yml"}


def _texts(file: Path) -> Iterator[str]:
    """Yield the texts of a file that a user can get to read: of Python, each string that is not a docstring."""
    if file.suffix in _TEXT_FILES:
        yield file.read_text(encoding="utf-8")
    elif file.suffix == ".py" and TERM in (code := file.read_text(encoding="utf-8")):
        nodes = list(ast.walk(ast.parse(code)))
        docstrings = {each.value for each in nodes if isinstance(each, ast.Expr)}
        yield from (str(each.value) for each in nodes if isinstance(each, ast.Constant) and each not in docstrings)


def test_no_text_for_users_has_the_term_of_the_code() -> None:
    found = {
        file.relative_to(SOURCE).as_posix()
        for file in SOURCE.rglob("*.*")
        if any(TERM in each for each in _texts(file))
    }
    assert found == EXCEPTIONS.keys()
