"""Each description of an alert channel fits the settings. These tests show what a new channel lacks."""

from importlib import import_module

import pytest

from threefold.health.alerts.channel_kinds import CHANNEL_KEYS, MESSAGE_KINDS, ChannelKind
from threefold.host.init.from_stores.settings_review import HARMLESS
from threefold.settings.sections.alerts_section import AlertsSection


def test_each_key_of_the_section_is_harmless_or_belongs_to_one_channel() -> None:
    assert sorted([*CHANNEL_KEYS, *HARMLESS["alerts"].split()]) == sorted(AlertsSection.model_fields)


@pytest.mark.parametrize("kind", MESSAGE_KINDS, ids=lambda kind: kind.name)
def test_its_module_builds_receivers(kind: ChannelKind) -> None:
    assert callable(import_module(f"threefold.health.alerts.{kind.module}").receivers)
