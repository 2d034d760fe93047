"""Prints the findings of the check with which `threefold up` begins, unless its report says the same."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich.markup import escape

from threefold.cli.shared.output import Output
from threefold.health.checks.survival import NO_LOCK
from threefold.health.rules.cause_words import plain
from threefold.health.status.setup_list import SetupItem
from threefold.health.status.system_status import ProtectionStatus
from threefold.protect.reports.survival import DELETABLE

Found = Mapping[str, Any]  # a finding of `threefold check --json`


class CheckFindings:
    """Shows at once what can keep the start from succeeding, and holds the rest until the state is measured."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._held: list[Found] = []

    def add(self, findings: Sequence[Found], *, refuses: bool) -> None:
        """Take the faults that the check has found. With ``refuses``, no report follows."""
        failed = [each for each in findings if each["level"] == "failed"]
        only_one_store = len(failed) == 1 and failed[0]["name"].endswith(": answers")
        for each in findings:
            if refuses or self._output.shows_details or (each in failed and not only_one_store):
                self._warn(each)
            else:
                self._held.append(each)

    def show_rest(self, status: ProtectionStatus | None, setup: Sequence[SetupItem]) -> None:
        """Print the held findings that neither the state nor the list of things to do has."""
        ids = {each.id for each in status.assessment.reasons} if status else set()
        names = {f"store {each.name}: answers" for each in status.stores if not each.answers} if status else set()
        if any(item.key == "stores" and not item.done for item in setup):
            ids.add("failure-domains")
        kinds = {DELETABLE, NO_LOCK} if any(item.key == "attack" and not item.done for item in setup) else set()
        for each in self._held:
            if each["id"] not in ids and each["id"].partition("/")[0] not in kinds and each["name"] not in names:
                self._warn(each)

    def _warn(self, found: Found) -> None:
        text = "\n  ".join([f"{found['name']}: {found['detail']}", *found["remedy"].splitlines()])
        self._output.warn(text if self._output.shows_details else escape(plain(text)))
