"""Takes the remedy of a real finding, and runs its command as a user who reads it would.

tests/health/test_remedy_commands.py looks for the calls of the functions `remedy_*` in the tests that it lists.
"""

from __future__ import annotations

import json
import re
import shlex
from typing import Any

from tests.support.docs.grammar import problem
from tests.support.processes import Process
from tests.support.sites.protect_process import Site
from tests.support.waiting import Polls


def faults_in(output: str, name: str) -> list[dict[str, Any]]:
    """Return the findings with this id or kind in the JSON of `status` or `check`, except those that have passed."""
    lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    result = next((each for each in lines if each.get("type") == "result"), {})
    found = [each for field in ("reasons", "notes", "findings") for each in result.get(field, ())]
    return [each for each in found if each["severity"] != "ok" and f"{each['id']}/".startswith(f"{name}/")]


def remedy_in(output: str, name: str) -> str:
    """Return the remedy of a finding with this id or kind, which the JSON of `status` or `check` has to contain."""
    found = faults_in(output, name)
    assert found, f"no finding {name} in: {output}"
    return found[0]["remedy"]


def remedy_in_text(output: str, name: str, cause: str) -> str:
    """Return the hint below ``cause``, for a finding that only the text of `status` has. The text shows no ids."""
    found = re.search(rf"{re.escape(cause)} hint: (.*)", " ".join(output.split()))
    assert found, f"no finding {name} in: {output}"
    return found[1]


async def _output(here: Site, verb: str) -> str:
    process = here.run(verb, "--json")
    await process.ended()
    return process.output


async def remedy_of(here: Site, name: str, verb: str = "status") -> str:
    """Wait until `threefold VERB` has a finding with this id or kind, and return its remedy."""
    async for _ in Polls(f"{name} in {verb}", output=lambda: here.processes[-1].output):
        for each in faults_in(await _output(here, verb), name):
            if each["remedy"]:
                return each["remedy"]
    raise AssertionError


async def until_gone(here: Site, *names: str, verb: str = "status") -> None:
    """Wait until `threefold VERB` has no finding with one of these ids or kinds."""
    async for _ in Polls(f"the end of {names}", output=lambda: here.processes[-1].output):
        output = await _output(here, verb)
        if not any(faults_in(output, name) for name in names):
            break


def commands_in(remedy: str, verb: str) -> list[list[str]]:
    """Return the words after `threefold` of the remedy's commands with this verb. Each has to parse."""
    in_backticks = rf"(?<=`)threefold {verb}\b[^`]*"
    with_its_options = rf"threefold {verb}\b(?: \S*/[^\s,;]*)?(?: --[\w-]+(?: [^-\s,;][^\s,;]*)?)*"  # a path or a URL
    proposed = [shlex.split(each)[1:] for each in re.findall(f"{in_backticks}|{with_its_options}", remedy)]
    assert proposed, f"no `threefold {verb}` in: {remedy}"
    for words in proposed:
        assert not problem(words), words
    return proposed


def follow(here: Site, remedy: str, verb: str) -> Process:
    """Start the remedy's first command with this verb, such as "store status"."""
    words = commands_in(remedy, verb)[0]
    return here.run(*words, log=words[0])


async def shown_by(here: Site, remedy: str, verb: str) -> str:
    """Run the remedy's command to its end, and return what it prints, in one line."""
    process = follow(here, remedy, verb)
    await process.ended()
    return " ".join(process.output.split())
