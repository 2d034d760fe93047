"""Runs the command that a finding's remedy proposes, as a user who reads it would."""

from __future__ import annotations

import re
import shlex

from tests.support.docs.grammar import problem
from tests.support.processes import Process
from tests.support.sites.protect_process import Site


def follow(here: Site, remedy: str, verb: str) -> Process:
    """Start the remedy's command with this verb, such as "store status". It has to parse as it is written."""
    in_backticks = rf"(?<=`)threefold {verb}\b[^`]*"
    with_its_options = rf"threefold {verb}\b(?: --[\w-]+(?: [^-\s,;][^\s,;]*)?)*"
    proposed = re.findall(f"{in_backticks}|{with_its_options}", remedy)
    assert proposed, f"no `threefold {verb}` in: {remedy}"
    words = shlex.split(proposed[0])[1:]
    assert not problem(words), proposed[0]
    return here.run(*words, log=words[0])


async def shown_by(here: Site, remedy: str, verb: str) -> str:
    """Run the remedy's command to its end, and return what it prints, in one line."""
    process = follow(here, remedy, verb)
    await process.ended()
    return " ".join(process.output.split())
