"""Takes the names of the application's files out of an agent's beacon, for all that leaves the machine. Pure.

A file's name can identify a customer. The leader's monitoring sees beacons only in this form, so no alert, heartbeat or
metric can have a name. `threefold status` reads the whole beacon.

No sentence is searched. The agent's words pass only for the kinds of problems that never name a file. Any other
problem, also one of a later version, is worded anew from its kind and its count.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from threefold.kernel.output.finding import Finding, Origin
from threefold.kernel.output.remedy import Command, Remedy
from threefold.kernel.output.words import plural
from threefold.protect.reports.files_beacon import AgentStatus, FilesProblemKind, SetStatus, files_problem

_NEVER_NAMING: Final = frozenset({"too-few-watches", "mass-change", "encrypted", "rows-without-files", "lookup-fails"})
_COUNTED: Final[dict[str, str]] = {
    FilesProblemKind.ROOT_MISSING: "their folder, or a volume in it, is missing or replaced; the stores keep its files",
    FilesProblemKind.UNREADABLE: "the agent cannot read or may not store {files}",
    FilesProblemKind.LINK_OUT: "what is behind {links} out of the set is not protected",
    FilesProblemKind.BUSY_FILE: "saves do not wait for {files} whose content changes all the time",
    FilesProblemKind.FAILING: "an error keeps the agent from storing them",
}
_OTHER: Final = "the agent reports a problem"
_SEE_STATUS: Final = Remedy("on the server, ", Command("status").quoted, " has the details, and says what to do")


def without_names(agent: AgentStatus) -> AgentStatus:
    """Return an agent's status without the names of files and of folders below its sets."""
    return replace(agent, sets=tuple(map(_nameless_set, agent.sets)))


def _nameless_set(status: SetStatus) -> SetStatus:
    problems = tuple(map(_nameless_problem, status.problems))
    return replace(status, problems=problems, pending_paths=(), busy_files=(), accepted=(), notes=())


def _nameless_problem(problem: Finding) -> Finding:
    is_outage = Origin.STORES in problem.explained_by
    if problem.kind in _NEVER_NAMING or is_outage:
        return problem
    words = _COUNTED.get(problem.kind, _OTHER)
    cause = words.format(files=plural(problem.count, "file"), links=plural(problem.count, "link"))
    return files_problem(problem.id, cause, _SEE_STATUS, count=problem.count)
