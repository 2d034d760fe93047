"""Deliberate faults of store replacements: a store votes too early, or a process uses old settings."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tests.system.simulation.leader import Leader
from tests.system.simulation.protocol_faults.patching import patched
from tests.system.simulation.store_replacement import Operator
from threefold.storage.quorum import deferred_entries, read_procedure, start, takeover
from threefold.storage.quorum.membership import ConfiguredStores


def votes_before_it_is_filled() -> Any:
    """The new store votes although it holds only its format object."""
    return patch.object(Operator, "copy", lambda *_: None)


def fills_before_the_old_three_are_fenced() -> Any:
    """Relies on the objects that were copied ahead of the membership change."""

    def make(copy: Any) -> Any:
        def copy_ahead(self: Operator, leader: Leader, sources: Any, target: Any) -> None:
            if not leader.membership.is_joint:
                copy(self, leader, sources, target)

        return copy_ahead

    return patched(Operator, "copy", make)


def defers_entries_that_one_store_lacks() -> Any:
    return patch.object(deferred_entries, "QUORUM", 1)


def _unchecked() -> Any:
    """Disables the check with which production refuses such a step (membership.check_step)."""
    return patch.object(start, "check_step", lambda *_: None)


@contextmanager
def seals_on_two_of_the_new_three() -> Iterator[None]:
    """Skips the joint membership: the new store votes from the start."""

    def make(voters: Any) -> Any:
        return lambda self, now: (*voters(self, now), now.joining) if now.is_joint else voters(self, now)

    def asked(_self: Leader, _change: Any, scope: Any) -> Any:
        return scope

    with patched(ConfiguredStores, "voters", make), patch.object(Leader, "_stores_for_change", asked), _unchecked():
        yield


@contextmanager
def cancels_with_two_of_the_old_three() -> Iterator[None]:
    """The replaced store still votes during the joint membership, if the settings name it."""

    def make(voters: Any) -> Any:
        def more_voters(self: Any, now: Any) -> Any:
            found = voters(self, now)
            return (*found, now.leaving) if now.is_joint and now.leaving in self.stores else found

        return more_voters

    def asked(_self: Leader, _change: Any, scope: Any) -> Any:
        return scope

    with patched(ConfiguredStores, "voters", make), patch.object(Leader, "_stores_for_change", asked), _unchecked():
        yield


@contextmanager
def takes_over_with_old_settings() -> Iterator[None]:
    """A new leader uses the membership from its settings, even if the log has a newer one."""
    with patch.object(takeover, "check_membership", lambda *_: None), _unchecked():
        yield


def reads_with_old_settings() -> Any:
    return patch.object(read_procedure, "check_membership", lambda *_: None)
