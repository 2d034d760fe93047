"""Each command of the guides is run by a test of this folder or by a scenario, or `NOT_RUN` says why not."""

from __future__ import annotations

import re

from tests.support import ROOT
from tests.support.docs.guide import NOT_RUN, form, missing, why_not_run
from tests.support.docs.pages import commands, guides


def test_each_page_is_followed() -> None:
    folders = (
        "project/docs",
        "system/acceptance",
        "system/scenarios",
        "system/patroni",
        "system/containers",
    )
    tests = [path for folder in folders for path in (ROOT / "tests" / folder).glob("*.py")]
    sources = "\n".join(path.read_text() for path in tests)
    pages = {page for page in guides() if any(not why_not_run(command) for command in commands(page))}
    assert {page for page in pages if page not in sources} == set(), "follow these pages in a test"


def test_each_reason_belongs_to_a_command() -> None:
    used = {why_not_run(command) for page in guides() for command in commands(page)}
    assert NOT_RUN.keys() - used == set(), "no page has these commands any more: remove them from NOT_RUN"


def test_output_may_have_other_numbers() -> None:
    assert re.search(form("OK - crm: 3 stores | behind=0B;;;0"), "OK - crm: 12 stores | behind=5.5B;;;1")
    assert not re.search(form("OK - crm"), "WARNING - crm")


def test_shown_output_may_omit_text_but_keeps_its_words_and_order() -> None:
    output = "/srv/crm is ready\nstarting\nreceived   0/1A2B3C4D\n"
    assert missing(["...", ".../crm is ready", "", "received 0/3900D18"], output) == ""
    assert missing(["starting", "... is ready"], output) == "... is ready"
    assert missing(["received nothing"], output) == "received nothing"
