"""Checks that a command's output suits a new administrator at a terminal of 80 columns."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

WIDTH = 80
# The terms that the first evening does not need. They belong to --verbose, the log and the reference.
_TERMS = re.compile(
    r"\b(DRaaS|epochs?|leaders?|voting|timelines?|durability|RPO|p50|p99|puts|to\s+fill|guards?|slots?|lsn|scrubs?|"
    r"sentinels?|fence[ds]?|packs|bridges?|inotify|collations?|file_sd_configs|founded|shares)\b",
    re.IGNORECASE,
)
_GO_ON = "threefold guard --now"  # a released command, which a person needs while nobody can save
_CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\r")
_MIN_SENTENCE_WORDS = 5


def lapses(output: str, *, whole: Iterable[object] = (), allowed: Iterable[str] = ()) -> list[str]:
    """List the internal terms, long lines, cut words and repeated sentences in output made with COLUMNS=80.

    ``whole``: paths, names or commands that must stand unbroken on one line. ``allowed``: terms that may occur.
    """
    text = _CONTROL.sub("", output)
    lines = text.splitlines()
    found = [f"term: {each}" for each in sorted(set(_TERMS.findall(text.replace(_GO_ON, ""))) - set(allowed))]
    found += [f"too long: {line}" for line in lines if len(line) > WIDTH and len(line.rstrip(" \\").split()) > 1]
    found += [f"cut: {line}" for line in lines if re.search(r"\w…|[a-z]-$", line)]
    found += [f"broken or missing: {each}" for each in whole if str(each) not in text]
    return found + [f"repeated: {each}" for each in _repeated(text)]


def assert_plain(
    output: str, *, max_lines: int | None = None, whole: Iterable[object] = (), allowed: Iterable[str] = ()
) -> None:
    """Fail if the output has `lapses`, or more than ``max_lines`` lines."""
    found = lapses(output, whole=whole, allowed=allowed)
    if max_lines is not None and len(output.splitlines()) > max_lines:
        found.append(f"{len(output.splitlines())} lines, more than {max_lines}")
    assert not found, "\n".join([*found, "", output])


def unwrapped(output: str) -> str:
    """Return the output as one line without colours, to look for a sentence or command wherever it was wrapped."""
    return " ".join(_CONTROL.sub("", output).replace("\\\n", " ").split())


def _repeated(text: str) -> list[str]:
    """Find the lines, and the sentences across lines, that occur more than once."""
    repeated = []
    for parts in (text.splitlines(), re.split(r"[.;:](?: |$)", unwrapped(text))):
        counts = Counter(each.strip(" .").lower() for each in parts if len(each.split()) >= _MIN_SENTENCE_WORDS)
        repeated += [each for each, count in counts.items() if count > 1]
    return list(dict.fromkeys(repeated))
