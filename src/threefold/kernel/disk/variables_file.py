"""Reads a file of environment variables, such as the threefold.env from which a folder's services get their secrets."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from threefold.kernel.disk import secret_file
from threefold.kernel.errors import BadInput
from threefold.kernel.parsing.variables_syntax import Line, lines_of

LOADED_FILE: Final = "THREEFOLD_VARIABLES_LOADED"  # names the file from which this process or its parent has variables
_HINT: Final = "write each variable as VARIABLE='value', and each comment on a line of its own, in UTF-8 without BOM"


def read_variables(file: Path, *, for_systemd: bool = False) -> dict[str, str]:
    """Return the variables of a file; none if it does not exist. Raises Refused, and BadInput for a faulty line.

    ``for_systemd`` says that a unit names the file as its ``EnvironmentFile`` (variables_syntax.py).
    """
    return usable_variables(file, _raise, for_systemd=for_systemd)


def usable_variables(
    file: Path, on_fault: Callable[[BadInput], None] = lambda _: None, *, for_systemd: bool = False
) -> dict[str, str]:
    """Read a file like `read_variables`, but go on after a faulty line, which must not cost a service its keys."""
    variables = {}
    for line in lines_of(_text_of(file), for_systemd=for_systemd):
        if line.fault:
            on_fault(_error(file, line))
        if line.value is not None:
            variables[line.name] = line.value
    return variables


def refresh_variables(names: Collection[str]) -> None:
    """Give these variables the values that the loaded file has now. Raises BadInput, Refused.

    A variable that is missing or empty there keeps its value, because the file may be half written.
    """
    if names and (file := os.environ.get(LOADED_FILE)):
        lines = {line.name: line for line in lines_of(_text_of(Path(file))) if line.name in names}
        changed = [line for line in lines.values() if line.value is None or line.value != os.environ.get(line.name)]
        if faulty := next((line for line in changed if line.fault), None):
            raise _error(Path(file), faulty)
        os.environ.update({line.name: line.value for line in changed if line.value})


def without_variables(text: str, names: Collection[str]) -> str:
    """Return the text of a file without its assignments to ``names``."""
    return "".join(line.text for line in lines_of(text) if line.name not in names)


def _text_of(file: Path) -> str:
    if not os.path.lexists(file):
        return ""
    data = secret_file.read(file, hint="run the command as root")
    for number, line in enumerate(data.splitlines(), 1):
        if b"\0" in line or "\ufffd" in line.decode(errors="replace"):
            raise BadInput(f"{file}: line {number} is not UTF-8", hint="save it as UTF-8")
    return data.decode()


def _error(file: Path, line: Line) -> BadInput:
    return BadInput(f"{file}: line {line.number} {line.fault}", hint=_HINT)


def _raise(error: BadInput) -> None:
    raise error
