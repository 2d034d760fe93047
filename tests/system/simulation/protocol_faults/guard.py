"""Deliberate faults of the guard, for the world "guard"."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import patch

from tests.system.simulation.protocol_faults.patching import patched
from threefold.protect.guard import policy
from threefold.protect.guard.knowledge import Knowledge
from threefold.protect.guard.policy import Policy, Reading
from threefold.protect.guard.watch import Guard


def ignores_the_fence() -> Any:
    return patch.object(Knowledge, "deposed", lambda *_: "")


def needs_no_record_of_the_limit() -> Any:
    return patched(Knowledge, "refusal", lambda refusal: lambda *given, asked: refusal(*given, asked=True))


def ends_a_period_without_the_files() -> Any:
    def make(has_stored: Any) -> Any:
        return lambda reading, position: has_stored(replace(reading, standby_names="threefold"), position)

    return patched(Reading, "has_stored", make)


def continues_a_period_after_a_gap() -> Any:
    def make(begin: Any) -> Any:
        return lambda guard, *given: None if guard._periods else begin(guard, *given)

    return patched(Guard, "_begin_period", make)


def leaves_a_frozen_standby_its_place() -> Any:
    return patch.object(Policy, "_lags", lambda *_: False)


def acts_at_the_first_wait() -> Any:
    return patched(Policy, "waited_s", lambda waited_s: lambda *given: 10 * waited_s(*given))


def never_leaves() -> Any:
    return patch.object(policy, "_CALM_S", (1e9, 1e9))


def holds_no_reserve() -> Any:
    return patch.object(Reading, "reserves_wanted", lambda *_: 0)
