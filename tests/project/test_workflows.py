"""The workflows for GitHub pass actionlint, and name only targets that the Makefile has."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.support import ROOT, conda

WORKFLOWS = sorted(ROOT.glob(".github/workflows/*.yml"))


@pytest.mark.long
def test_the_workflows_pass_actionlint() -> None:
    command = [conda.installed(conda.ACTIONLINT) / "actionlint", *WORKFLOWS]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_workflows_and_the_guide_for_contributors_name_existing_targets() -> None:
    targets = set(re.findall(r"(?m)^([a-z-]+):.*## ", (ROOT / "Makefile").read_text()))
    texts = "".join(path.read_text() for path in [*WORKFLOWS, ROOT / "CONTRIBUTING.md"])
    named = set(re.findall(r"(?:`|[-:&] )make ([a-z-]+)", texts))
    assert {"test-all", "soak", "release"} <= named <= targets
