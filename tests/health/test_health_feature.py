"""The features' checks and fields have their places, and a system loads only the code of those that it uses."""

import subprocess
import sys

import pytest
from tools.manual.findings import default_checks

from tests.support import ROOT
from threefold.features.registered import FEATURES
from threefold.health.health_feature import HealthFeature, with_inserted


def test_each_feature_with_a_file_for_its_health_is_registered() -> None:
    files = {path.stem for path in (ROOT / "src/threefold/features").rglob("*_health.py")}
    assert {type(each).__module__.rpartition(".")[2] for each in FEATURES.each} == files
    assert {type(each) for each in FEATURES.each} == set(HealthFeature.__subclasses__())


def test_the_checks_of_the_features_stand_between_those_of_the_core() -> None:
    names = " ".join(each.name for each in default_checks())
    assert "keys failover calls sheet" in names
    assert "scrub drill damaged-pages" in names
    assert names.endswith("receivers desk notices sign-ins")


def test_an_addition_without_its_place_is_an_error() -> None:
    with pytest.raises(KeyError, match="renamed"):
        with_inserted({"keys": 1}, [("renamed", {"calls": 2})])


def test_the_list_loads_no_feature_that_the_settings_must_ask_for() -> None:
    script = "import sys, threefold.features.registered; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    optional = tuple(f"threefold.features.{each}." for each in ("calls", "desk", "managed_database", "undo.losses"))
    assert [each for each in loaded if each.startswith(optional) and not each.endswith("_health")] == []
