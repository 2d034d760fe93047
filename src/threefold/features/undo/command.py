"""The command line of an undo or a restore, as the command prints it and the console shows it. Pure."""

from __future__ import annotations

from threefold.features.undo.results import RestoreRequest, UndoRequest
from threefold.kernel.parsing.time_text import iso


def command_words(request: UndoRequest | RestoreRequest) -> list[str]:
    """Return the arguments of `threefold records` that select the same rows as ``request``."""
    if isinstance(request, RestoreRequest):
        arguments, moment = [request.table, *request.keys], ["--to", iso(request.to)]
        if any(each.startswith("-") for each in arguments):
            return ["restore", *moment, "--", *arguments]
        return ["restore", *arguments, *moment]
    words = ["undo", str(request.transaction), *(["--table", request.table] if request.table else [])]
    return (
        words
        + [word for each in request.keys for word in ("--key", each)]
        + ["--remove-created"] * request.remove_created
    )


def with_options(words: list[str], *options: str) -> list[str]:
    """Add ``options`` to the arguments from `command_words`, before a "--" that would end the options."""
    end = words.index("--") if words[0] == "restore" and "--" in words else len(words)
    return [*words[:end], *options, *words[end:]]
