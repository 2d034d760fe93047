"""The choice between undecided histories in the preview of a recovery (recover/plan/histories.py)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from threefold.kernel.errors import BadInput, NotFound, Refused
from threefold.protect.production.open_fork import OpenFork
from threefold.recover.before.recovery_points import RecoveryPoints
from threefold.recover.plan.histories import HistoryChoice, within_fork
from threefold.recover.plan.targets import Immediate, Latest, Target
from threefold.recover.point.history_question import HistoryFacts
from threefold.recover.point.stored_histories import StoredHistories, read_open_fork
from threefold.settings.components import Components
from threefold.storage.vault.chunk_store import Vault


@dataclass
class HistoryField:
    """The form's field ``history``. `narrow` sets what it has ``chosen``, and the histories that are ``offered``."""

    typed: str = ""
    chosen: HistoryChoice | None = None
    offered: list[dict[str, Any]] = field(default_factory=list)
    _fork: OpenFork | None = None  # at which the chosen history ends

    @property
    def number(self) -> int | None:
        """Return the number of the chosen history, or None."""
        return self.chosen.number if self.chosen else None

    @property
    def arguments(self) -> list[str]:
        """Return the option of `threefold recover` for the choice."""
        return [f"--history={self.number}"] if self.chosen else []

    @property
    def facts(self) -> dict[str, Any]:
        """Return what templates/previews/recover-first.html shows."""
        return {"histories": self.offered, "history": self.typed}

    def reachable(self, target: Target) -> Target:
        """Return the target, or the end of the chosen history if an open fork ends that earlier. Raises BadInput."""
        return within_fork(self._fork, target) if self._fork else target

    async def narrow(self, parts: Components, all_parts: list[RecoveryPoints], target: Target) -> list[RecoveryPoints]:
        """Return the recovery points of the chosen history, or all of them if the target needs no choice.

        Raises Refused if it needs one, BadInput for an unknown history, and NotFound for one without a snapshot.
        """
        newest, catalogue = all_parts[-1].extent, all_parts[-1].catalogue
        if newest is None:
            return all_parts
        vault = Vault(parts.stores, parts.keyring, parts.clock)
        stored = await StoredHistories.read(vault, newest, await read_open_fork(vault))
        if not stored.boundaries:
            if self.typed:
                raise BadInput("the stores show no undecided histories", hint="go back, and open the preview again")
            return all_parts
        if not (self.typed or stored.needs_choice(target, catalogue.summaries)):
            return all_parts
        question = await stored.question(catalogue.summaries)
        self.offered = [_shown(each) for each in question.histories]
        if self.typed not in {str(each.number) for each in question.histories}:
            raise Refused(question.message, hint="choose one below; a copy of each shows what it contains")
        chosen = self.chosen = question.choice(int(self.typed))
        self._fork = stored.fork if chosen.ends_at_fork else None
        own = {each.extent.part: each for each in all_parts if each.extent and each.extent.part in chosen.parts}
        snapshots = chosen.snapshots(catalogue.summaries)
        lacks_end = chosen.last_part(newest) not in own and isinstance(target, Latest | Immediate)
        if lacks_end or not snapshots:
            raise NotFound(f"history {chosen.number} has no snapshot for this moment", hint="choose another one below")
        return [replace(each, catalogue=replace(catalogue, summaries=tuple(snapshots))) for each in own.values()]


def _shown(history: HistoryFacts) -> dict[str, Any]:
    """Describe a history as JSON, which a job can keep."""
    period = {"first": history.first.isoformat(), "last": history.last.isoformat()}
    return {"number": history.number, "place": history.place, "contents": history.contents, **period}
