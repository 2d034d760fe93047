"""A remedy's commands are spelled for the reader from their data, and its prose is left alone."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path

import pytest

from threefold.kernel.errors import Refused
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.output.hints import Shell, spelled
from threefold.kernel.output.remedy import Command, ManualPage, Remedy, commands_of, steps_of

READER = Shell(
    program="/opt/threefold",
    sudo="sudo -u dr ",
    is_root=False,
    settings="--config /srv/dr/threefold.toml",
    folder="/srv/dr",
    system="/srv/dr",
    manual="/opt/manual",
)


@pytest.mark.parametrize(
    ("remedy", "stored", "typed"),
    [
        (Command("check"), "threefold check", "sudo -u dr /opt/threefold check --config /srv/dr/threefold.toml"),
        (Command("down", "--release"), "threefold down --release", "sudo -u dr /opt/threefold down /srv/dr --release"),
        (Command("up", Path("/a b")), "threefold up '/a b'", "sudo -u dr /opt/threefold up '/a b'"),
        (Command("status", "--all"), "threefold status --all", "sudo -u dr /opt/threefold status --all"),
        (Command.as_root("systemctl", "restart", "dr"), "systemctl restart dr", "sudo systemctl restart dr"),
        (Command.on_files("chmod", "600", "key"), "chmod 600 key", "sudo -u dr chmod 600 key"),
        (Remedy("see ", ManualPage("docs/howto/a.md")), "see docs/howto/a.md", "see /opt/manual/howto/a.md"),
        (Remedy("drop the role: ", "threefold check"), *["drop the role: threefold check"] * 2),
    ],
)
def test_a_command_is_spelled_for_the_reader(remedy: str, stored: str, typed: str) -> None:
    assert remedy == spelled(remedy, Shell()) == stored
    assert spelled(remedy, READER) == spelled(deepcopy(remedy), READER) == typed


def test_a_finding_that_is_made_from_an_error_keeps_its_commands() -> None:
    error = Refused(
        "no", hint=Remedy.of_steps("free some room", "", Remedy("then run ", Command("store scrub").quoted))
    )

    finding = Finding("store-room/S1", Severity.WARNING, error.message, error.hint)

    assert steps_of(finding.remedy) == ["free some room", "then run `threefold store scrub`"]
    assert [each.verb for each in commands_of(steps_of(finding.remedy)[1])] == ["store scrub"]
