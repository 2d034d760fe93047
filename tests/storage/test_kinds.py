"""The table of the kinds of stored objects agrees with the source and with the format's reference."""

from __future__ import annotations

import re

from tests.support import ROOT
from tests.support.storage.memory import MemoryStore
from tests.support.storage.pruning import DAY, history, prune
from tests.support.storage.scrubbing import scrub
from tests.support.storage.stored_data import CLOCK, T0
from threefold.storage.kinds import KINDS, Care, has_form, unknown_keys
from threefold.storage.stores.probe import probe

FORMS = [form for kind in KINDS for form in kind.keys]


def reference_table(first_heading: str) -> list[list[str]]:
    page = (ROOT / "docs/reference/formats.md").read_text()
    table = page.partition(f"\n| {first_heading} |")[2].partition("\n\n")[0]
    return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]


def test_the_reference_has_the_keys_of_the_table() -> None:
    documented = [key for row in reference_table("key") for key in re.findall("`([^`]+)`", row[0])]
    forms = [re.sub(r":\w+\}", "}", form) for form in FORMS]  # without their types
    assert [key for key in documented if not any(has_form(key, form) for form in forms)] == []
    assert [form for form in forms if not any(has_form(key, form) for key in documented)] == []


def test_the_reference_has_the_upkeep_of_each_kind() -> None:
    columns = (Care.FILL, Care.JOIN, Care.SCRUB, Care.LOCK | Care.LOCK_LATER, Care.PRUNE, Care.UNHIDE)
    expected = [[f"`{kind.prefix}`", *("yes" if kind.care & care else "no" for care in columns)] for kind in KINDS]
    assert reference_table("kind") == expected


def test_the_table_has_every_beacon_that_the_source_names() -> None:
    source = "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))
    named = set(re.findall(r'"(beacons/[a-z-]+)', source))
    assert "beacons/leader" in named
    assert named - {form.partition("{")[0] for form in FORMS} == set()


async def test_only_foreign_keys_are_unknown() -> None:
    class KeepsEverything(MemoryStore):
        async def delete(self, keys: object) -> None:
            return None

    system, probed = await history(), KeepsEverything()
    await prune(system, T0 + 8 * DAY)
    await scrub(system)
    await probe(probed, CLOCK)
    foreign = ["beacons/new", "documents/new/1", "formats", "new/1", "packs/1/2"]
    assert unknown_keys([*system.stores["S1"].objects, *probed.objects, *foreign]) == foreign
