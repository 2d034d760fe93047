"""Starts the child processes that run Threefold's own Python code.

They all start here, so that the tests can fork them from a process that has done the imports (tests/support/forked.py).
Other programs, such as those of PostgreSQL, need no imports and start directly.
"""

from __future__ import annotations

import sys
from asyncio.subprocess import Process, create_subprocess_exec
from collections.abc import Sequence
from subprocess import Popen
from typing import Any


def python_command(module: str, *arguments: str, flags: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the command line ``python FLAGS -m MODULE ARGUMENTS``, with the interpreter of this process.

    A package's Python ignores the user's modules and variables (-I), and so do its children.
    """
    isolation = ["-I"] if sys.flags.isolated else []
    return (sys.executable, *isolation, *flags, "-m", module, *arguments)


def start_child(command: Sequence[str], **options: Any) -> Popen[bytes]:
    """Start a `python_command` with the options of `subprocess.Popen`. Raises OSError."""
    return Popen(command, **options)


async def start_child_async(command: Sequence[str], **options: Any) -> Process:
    """Start a child like `start_child`, and let the event loop watch its pipes and its end."""
    return await create_subprocess_exec(*command, **options)
