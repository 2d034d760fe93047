"""Runs a command of Threefold as root. `sudo threefold` would not find the program of a virtual environment."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress

from threefold.kernel.errors import BadInput
from threefold.kernel.output.user_shell import program_for_sudo
from threefold.kernel.process.child_process import python_command


def as_root(arguments: Sequence[str]) -> list[str]:
    """Return the command line that runs `threefold ARGUMENTS` as root. Raises BadInput if this user cannot do that."""
    command = list(python_command("threefold", *arguments, flags=["-P"]))
    if os.geteuid() == 0:
        return command
    sudo = shutil.which("sudo")
    if sudo and (is_in_foreground() or _needs_no_password(sudo)):
        return [sudo, *command]
    raise BadInput("only root can change the services", hint=f"run as root: {shlex.join(command)}")


def become_root() -> None:
    """Continue as the same command under sudo. Raises BadInput."""
    if os.geteuid() != 0:
        command = as_root(sys.argv[1:])
        os.execv(command[0], command)  # noqa: S606 - our own command


def command_as_root(arguments: Sequence[str]) -> str:
    """The command that a person types to run `threefold ARGUMENTS` as root. A service's user has no sudo of its own."""
    program = "threefold" if os.geteuid() == 0 else f"sudo {program_for_sudo()}"
    return f"{program} {shlex.join(arguments)}"


def is_in_foreground() -> bool:
    """Whether a question can be asked. In the background, it would suspend this process and its servers."""
    with suppress(OSError):
        return os.tcgetpgrp(0) == os.getpgrp()
    return False


def _needs_no_password(sudo: str) -> bool:
    return (
        subprocess.run([sudo, "-n", "true"], stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0
    )
