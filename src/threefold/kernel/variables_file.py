"""Reads a file of environment variables, such as the threefold.env from which a folder's services get their secrets."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from threefold.kernel import secret_file
from threefold.kernel.errors import BadInput

LOADED_FILE: Final = "THREEFOLD_VARIABLES_LOADED"  # names the file from which this process or its parent has variables
# An assignment as systemd reads it: a value in quotes may have several lines, and there is no "export".
_ASSIGNMENT: Final = re.compile(
    r"""^[ \t]*(\w+)[ \t]*=[ \t]*(?:'([^']*)'|"((?:\\.|[^"\\])*)"|((?:\\.|[^\\\n])*?))[ \t\r]*$""",
    re.MULTILINE | re.DOTALL | re.ASCII,
)


def read_variables(file: Path) -> dict[str, str]:
    """The assignments of an ``EnvironmentFile``; none if it does not exist. Backslashes are kept."""
    if not os.path.lexists(file):
        return {}
    text = secret_file.read(file, hint="run the command as root").decode(errors="replace")
    if "\0" in text or "\ufffd" in text:
        raise BadInput(f"{file} is not UTF-8", hint="save it as UTF-8: systemd reads no other encoding")
    if text.startswith("\ufeff") and _ASSIGNMENT.match(text[1:].partition("\n")[0]):
        raise BadInput(f"{file} starts with a byte order mark", hint="save it as UTF-8 without BOM")
    return {name: "".join(value) for name, *value in _ASSIGNMENT.findall(text)}


def refresh_variables(names: Collection[str]) -> None:
    """Give these variables the values that the loaded file has now. Raises BadInput, Refused.

    A variable that is missing or empty there keeps its value, because the file may be half written.
    """
    if names and (file := os.environ.get(LOADED_FILE)):
        for name, value in read_variables(Path(file)).items():
            if name in names and value not in {"", os.environ.get(name)}:
                os.environ[name] = value


def without_variables(text: str, names: Collection[str]) -> str:
    """Return the text of a file without its assignments to ``names``."""
    return _ASSIGNMENT.sub(lambda found: "" if found[1] in names else found[0], text)
