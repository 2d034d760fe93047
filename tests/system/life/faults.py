"""Lists the deliberate faults that the lives must catch. ``test`` names the fixed life that does."""

from __future__ import annotations

import re
from dataclasses import replace

from tests.project.invariants import deliberate_faults
from tests.project.invariants.deliberate_faults import Edit, Fault
from tests.system.life.fixed import LIVES
from tests.system.life.run import Outcome, play
from tests.system.life.software import installed
from tests.system.life.steps import parse

(_ONE_STORE,) = (each for each in deliberate_faults.FAULTS if each.name == "one store settles an entry")

FAULTS = [
    replace(
        _ONE_STORE,
        name="one store suffices for a commit",
        test="disaster-during-commits",
        fails_with="recovery: (.*commits .* are missing|.*protected commits are lost)",
    ),
    replace(
        _ONE_STORE,
        name="commits return while two stores are away",
        test="two-stores-away",
        fails_with="two stores: commit .* has returned",
    ),
    Fault(
        invariant=17,
        name="files are confirmed an entry early",
        test="disaster-during-uploads",
        fails_with="recovery: .*files are wrong",
        edits=(
            Edit(
                "threefold/protect/files/storing/keeper.py",
                old="slots <= self._recorder.writer.settled",
                new="slots <= self._recorder.writer.settled + 1",
            ),
        ),
    ),
    Fault(
        invariant=5,
        name="prune ignores the files of old copies",
        test="pinned-copy-becomes-production",
        fails_with="recovery: .*files are wrong",
        edits=(
            Edit(
                "threefold/upkeep/prune/pruned_sets.py",
                old="    return Horizon(",
                new="    snapshots = [each for each in snapshots if not each.is_single]\n    return Horizon(",
            ),
        ),
    ),
    Fault(
        invariant=5,
        name="a view of the past shows what arrived later",
        test="attack",
        fails_with="attack: .*the rows are of no moment",
        edits=(
            Edit(
                "threefold/storage/stores/object_version.py",
                old='_PACK_PREFIXES: Final = ("packs/", "files/packs/")',
                new='_PACK_PREFIXES: Final = ("",)',
            ),
        ),
    ),
]


def play_with(fault: Fault, margin_s: float) -> Outcome:
    """Plays the fault's life with a copy of the working tree that has the fault."""
    with installed(fault=fault) as software:
        return play(parse(LIVES[fault.test]), software, margin_s)


def evidence(fault: Fault, outcome: Outcome) -> str:
    """Returns the broken check that shows this fault, or "" if the life has passed or has failed for another reason."""
    texts = (f"{each.check}: {each.text}" for each in outcome.faults)
    return next((text for text in texts if re.match(fault.fails_with, text)), "")
