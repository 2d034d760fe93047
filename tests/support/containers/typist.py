"""Runs a command on a terminal of 80 columns, and answers its questions as a person does."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import termios
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.support.containers.podman import environment
from tests.support.waiting import Polls

_CONTROL = re.compile(r"(?m)^.*\x1b\[2K|\x1b(\[[\d;?]*[A-Za-z]|\].*?(\x07|\x1b\\)|[78])|\r")  # also what was erased
_MAX_COMMAND_S = 900
_SKIPPED = dict.fromkeys(
    ("this heartbeat", "Do you have the key", r"\[skip\]"), ""
)  # unless a test has the same pattern


def type_command(
    command: Sequence[str],
    answers: Mapping[str, str | Callable[[str], str]],
    folder: Path | None = None,
    *,
    until: Callable[[str], object] | None = None,
    **variables: str,
) -> tuple[int, str]:
    """Return the exit code and the output. ``answers``: what is typed for a pattern that ends in the last line.

    An answer can be a function of the output so far. Once ``until`` accepts that output, the command gets SIGTERM.
    """
    answers = _SKIPPED | dict(answers)
    keyboard, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (50, 80))
    os.set_blocking(keyboard, False)
    streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
    process = subprocess.Popen(command, cwd=folder, env=environment() | variables, start_new_session=True, **streams)
    raw, answered = bytearray(), 0

    def screen(start: int = 0) -> str:
        return _CONTROL.sub("", raw[start:].decode(errors="replace"))

    try:
        for _ in Polls(f"end of {command[-1]}", _MAX_COMMAND_S, screen, every=0.1):
            code = process.poll()
            raw += _unread(keyboard)
            if code is not None:
                break
            if until and until(screen()):
                process.terminate()
                until = None
            line, last_lines = screen(answered).rpartition("\n")[2], screen()[-500:]
            matching = [answer for question, answer in answers.items() if re.search(rf"{question}.*\Z", last_lines)]
            assert matching or not line.endswith("]: "), f"unexpected question: {line}"
            if matching and re.search(r"[:?\]] $", line):
                answer = matching[0](screen()) if callable(matching[0]) else matching[0]
                os.write(keyboard, f"{answer}\n".encode())
                answered = len(raw)
    finally:
        process.kill()
        os.close(keyboard)
        os.close(terminal)
        print(f"$ {command[-1]}\n{screen()}", flush=True)
    return process.wait(), screen()


def _unread(descriptor: int) -> bytes:
    data = b""
    try:
        while chunk := os.read(descriptor, 65536):
            data += chunk
    except BlockingIOError:
        pass
    return data
