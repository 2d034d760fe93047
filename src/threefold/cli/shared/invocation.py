"""Remembers how this command was called, so that the commands in its output work in the same shell."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from threefold.cli.shared.find_settings import find_settings
from threefold.kernel.errors import BadInput, NoSettings, ThreefoldError
from threefold.kernel.installation import in_image, manual_folder
from threefold.kernel.output.hints import Shell, spelled
from threefold.kernel.output.remedy import FreeText
from threefold.kernel.output.user_shell import calling_shell, naming_settings, program_for_sudo


@dataclass(slots=True)
class _Invocation:
    config: Path | None = None
    system: str | None = None


_CURRENT: Final[ContextVar[_Invocation | None]] = ContextVar("invocation", default=None)


@contextmanager
def invocation(*, for_person: bool) -> Iterator[None]:
    """Mark the run of one command line. Hints are adapted only within it, and not in JSON or in a log."""
    token = _CURRENT.set(_Invocation() if for_person else None)
    try:
        yield
    finally:
        _CURRENT.reset(token)


def use_settings(config: Path, system: str | None = None) -> None:
    """Record the settings file that later hints refer to, and the value of --system if that has selected it."""
    if current := _CURRENT.get():
        current.config = config
        current.system = system


def for_shell(text: str) -> str:
    """Search a message for commands and pages of the manual, and complete them for the calling shell."""
    return remedy_for_shell(FreeText(text))


def remedy_for_shell(remedy: str) -> str:
    """Spell a remedy for the shell that has called this command."""
    current = _CURRENT.get()
    if current is None:
        return remedy
    return spelled(remedy, replace(_shell(current), manual=str(manual_folder())))


def program_as_typed() -> str:
    """Return what the user types before a verb, for a command that already has all its options."""
    current = _CURRENT.get()
    shell = calling_shell(current.config) if current else Shell()
    return shell.sudo + shell.program


def _shell(current: _Invocation) -> Shell:
    config = current.config
    shell = calling_shell(config)
    if current.system:
        name = shlex.quote(current.system)
        return replace(shell, settings=f"--system {name}", system=name)
    if config is None or not os.path.lexists(config):
        return shell
    named = naming_settings(shell, config)
    return replace(shell, system=named.system) if _is_found(config, shell) else named


def _is_found(config: Path, shell: Shell) -> bool:
    """Decide whether a command without options would read ``config``."""
    named = None if shell.sudo else os.environ.get("THREEFOLD_CONFIG")  # sudo drops the variable
    try:
        return config.samefile(named or find_settings(Path()))
    except (BadInput, OSError):
        return False


def with_sudo_hint(error: ThreefoldError, arguments: Sequence[str]) -> ThreefoldError:
    """Propose the same command with sudo, if ``error`` arose because another user's file or folder is closed."""
    if _CURRENT.get() is None or os.geteuid() == 0 or in_image():
        return error
    if (denied := _denied_path(error)) and _is_foreign(denied):
        error.hint = _as_root(arguments)
    elif isinstance(error, NoSettings) and (closed := _closed_folder(arguments)):
        guess = f"if the settings are in a folder that is closed to this user, such as {closed}"
        error.hint = f"{guess}, {_as_root(arguments)}\notherwise {error.hint}"
    return error


def _as_root(arguments: Sequence[str]) -> str:
    command = f"{program_for_sudo()} {shlex.join(arguments)}"
    if named := os.environ.get("THREEFOLD_CONFIG"):
        command = f"env THREEFOLD_CONFIG={shlex.quote(named)} {command}"
    return f"run: sudo {command}" if shutil.which("sudo") else f"run as root: {command}"


def _denied_path(error: ThreefoldError) -> Path | None:
    """Find the path to which access was denied, in the exception that is being handled or in its causes."""
    if checked_by_typer := re.search(r"'([^']+)' is not readable", error.message):
        return Path(checked_by_typer[1])
    cause = sys.exception()
    while cause is not None:
        if isinstance(cause, PermissionError) and isinstance(cause.filename, str | Path):
            return Path(cause.filename)
        cause = cause.__context__
    return None


def _is_foreign(path: Path) -> bool:
    """Decide whether another user owns the path, or else the nearest folder above it that is visible."""
    for each in (path, *path.parents):
        with suppress(OSError):
            return each.stat().st_uid != os.geteuid()
    return False


def _closed_folder(arguments: Sequence[str]) -> Path | None:
    """Find a folder that may hide the settings: one that the command line names, or one in the current folder."""
    named = [each for argument in arguments for each in (Path(argument), *Path(argument).parents)]
    nearby = [each for each in sorted(Path().glob("[!.]*")) if each.name != "lost+found"]
    folders = filter(os.path.isdir, (*named, *nearby))
    return next((each for each in folders if not os.access(each, os.X_OK) and _is_foreign(each)), None)
