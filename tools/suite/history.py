"""Derives from the commits whose turn it is, and which tests belong to the changes. Pure.

CI remembers nothing, and the history does not show where a push ends: one push of three hours looks like six of half
an hour. So the rule for the turn never skips a part after a push of up to `PUSH_S`, and a commit can name the part.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from tools.suite.parts import STARTS, Case, file_of, folder_of

PUSH_S = 3 * 3600  # the most time between the first and the last commit of a push
NAMING = "ci: run part {}"  # the subject of a commit that names the part

# The tests of a folder, by how its path begins. The rest of the path continues in `tests/`.
_MIRRORED = {"src/threefold_crm": "tests/crm", "src/threefold": "tests", "tests": "tests"}
# The folders of tests that mirror no source, and how the paths of the files that they test begin.
_FURTHER = {
    "tests/project": (".ci/", ".github/", "Makefile", "tools/"),
    "tests/project/architecture": ("ARCHITECTURE.md", "DECISIONS.md"),
    "tests/project/docs": (
        "CONTRIBUTING.md",
        "README.md",
        "bench/README.md",
        "docs/",
        "tests/README.md",
        "tests/system/model/README.md",
    ),
    "tests/project/invariants": ("ARCHITECTURE.md",),
    "tests/system/acceptance": ("src/threefold/cli/", "src/threefold/host/init/", "src/threefold/host/up/"),
    "tests/system/applications": ("src/threefold/protect/files/", "tests/support/applications/"),
    "tests/system/browser": ("src/threefold/features/console/", "src/threefold/ui/web/", "src/threefold_crm/pages/"),
    "tests/system/conformance": ("src/threefold/storage/stores/", "tests/support/storage/"),
    "tests/system/containers": (
        "Containerfile",
        "chart/",
        "compose.yaml",
        "src/threefold/host/systemd/",
        "tools/package/",
    ),
    "tests/system/differential": ("src/threefold/recover/", "src/threefold/features/standby/"),
    "tests/system/life": (
        "src/threefold/protect/production/",
        "src/threefold/host/recovering/",
        "src/threefold/cli/up/",
        "src/threefold/host/up/",
    ),
    "tests/system/patroni": ("src/threefold/features/patroni/", "tests/support/patroni/"),
    "tests/system/ransomware": ("src/threefold/recover/damage/", "src/threefold/storage/files/"),
    "tests/system/scenarios": ("src/threefold/features/failover/", "tests/support/sites/"),
    "tests/system/simulation": ("src/threefold/protect/guard/", "src/threefold/storage/quorum/"),
    "tests/system/torture": ("src/threefold/storage/server/",),
}


@dataclass(frozen=True)
class Commit:
    name: str
    time: int  # when it was committed, in seconds since 1970
    subject: str


@dataclass(frozen=True)
class Turn:
    """The part that CI runs for a commit, and the time of the commit with which that began."""

    part: int
    began: float

    @property
    def next_part(self) -> int:
        return self.part % len(STARTS) + 1


def turn_of(commits: Iterable[Commit]) -> Turn:
    """Returns the turn of the last commit. The oldest commit comes first.

    The next turn begins with the first commit `PUSH_S` after the start of the present one, however long the pause was.
    A commit with the subject "ci: run part 7" begins a turn of part 7 at any time.
    """
    turn = Turn(1, -math.inf)
    for commit in commits:
        named = re.fullmatch(NAMING.format(r"(\d+)"), commit.subject)
        if named and 1 <= int(named[1]) <= len(STARTS):
            turn = Turn(int(named[1]), commit.time)
        elif commit.time - turn.began >= PUSH_S:
            turn = Turn(turn.next_part, commit.time)
    return turn


def assumed_base(commits: Sequence[Commit]) -> Commit:
    """Returns the newest commit that is too old to be of the same push as the last one, or else the first commit."""
    return next((each for each in reversed(commits) if commits[-1].time - each.time > PUSH_S), commits[0])


def _areas(path: str, folders: Collection[str]) -> set[str]:
    """Returns the folders whose tests belong to a changed file. ``folders`` are those that have tests."""
    areas = {folder for folder, starts in _FURTHER.items() if path.startswith(starts)}
    if start := next((each for each in _MIRRORED if path.startswith(f"{each}/")), None):
        folder = folder_of(_MIRRORED[start] + path.removeprefix(start))
        while folder and folder not in folders:
            folder = folder_of(folder)
        areas.add(folder)
    return areas


def _quickest_files_first(cases: Iterable[Case]) -> list[Case]:
    files: dict[str, list[Case]] = defaultdict(list)
    for case in cases:
        files[file_of(case.name)].append(case)
    ordered = sorted(files.values(), key=lambda file: fmean(case.seconds for case in file))
    return [case for file in ordered for case in file]


def by_relevance(cases: Collection[Case], changed_lines: Mapping[str, int]) -> list[Case]:
    """Returns the tests of the changed areas, the most relevant first. ``changed_lines`` has a count for each file.

    An area is a folder of tests, or a changed file of tests. Wherever the list is cut, the areas have shared the time
    in proportion to their changed lines, and each has spent its share on the files with the quickest tests.
    """
    folders = {folder_of(case.name) for case in cases}
    lines = Counter(changed_lines)
    for path, count in changed_lines.items():
        lines.update(dict.fromkeys(_areas(path, folders), count))
    spent_s: dict[str, float] = defaultdict(float)
    ranks: dict[Case, float] = {}
    for case in _quickest_files_first(cases):
        for area in (file_of(case.name), folder_of(case.name)):
            if lines[area]:
                spent_s[area] += case.seconds
                ranks[case] = min(ranks.get(case, math.inf), spent_s[area] / lines[area])
    return sorted(ranks, key=ranks.__getitem__)
