"""The manual's one index, and the rewriting of its pages for the site. `make docs` checks the links."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

from tools.manual import generated, pages
from tools.manual.__main__ import differences, stage

from tests.support import ROOT
from tests.support.docs.pages import table_rows

MANUAL = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md"))
INDEX = (ROOT / pages.INDEX).read_text()


def test_the_readme_is_short_and_begins_with_maturity_commands_and_a_picture() -> None:
    lines = (ROOT / "README.md").read_text().splitlines()
    assert len(lines) <= 120
    for text in ("Version 0.", "make demo", "make test", "!["):
        assert text in "\n".join(lines[:22])


def measured(titles: tuple[str, ...], row: str, column: int) -> str:
    """Return one cell of the page on performance, without its unit. ``titles`` are the first ones of its table."""
    (cells,) = (each for each in table_rows("docs/explanation/performance.md", *titles) if each[0] == row)
    return cells[column].split()[0]


def test_each_figure_of_the_readme_is_that_of_its_measurement() -> None:
    saves = ("clients", "`pg_receivewal`: p50 ms", "p99 ms", "recommended stores: p50 ms")
    recoveries = ("database, files", "data is back: the peers", "Threefold", "people work: the peers", "Threefold")
    expected = [(measured(saves, clients, 3), measured(saves, clients, 1)) for clients in ("1", "8")]
    sizes = ("0.35 GB, 0.1 GB", "3.2 GB, 1.0 GB")
    expected += [(measured(recoveries, each, 4), measured(recoveries, each, 3)) for each in sizes]
    rows = table_rows("README.md", "", "Threefold", "the peer")
    assert [(ours.split()[0], theirs.split()[0]) for _, ours, theirs, _ in rows] == expected


def test_the_index_lists_each_page_once() -> None:
    listed = Counter(page for page in pages.listed(pages.navigation(INDEX)) if page.startswith("docs/"))
    assert listed == Counter(page for page in MANUAL if page != pages.INDEX)


def test_the_pictures_are_small_and_each_is_shown() -> None:
    pictures = list((ROOT / "docs/images").iterdir())
    shown = {target for page in ["README.md", *MANUAL] for target in pages.linked(page, (ROOT / page).read_text())}
    assert {str(path.relative_to(ROOT)) for path in pictures} <= shown
    assert sum(path.stat().st_size for path in pictures) < 600_000


def test_the_navigation_follows_the_headings_of_the_index() -> None:
    index = "# All\n[intro](a.md)\n## Part\n- [log](../LOG.md)\n### Section\n- [One](x/1.md), [two](x/2.md): more"
    section = [{"One": "docs/x/1.md"}, {"Two": "docs/x/2.md"}]
    assert pages.navigation(index) == [{"Part": [{"Log": "LOG.md"}, {"Section": section}]}]


def test_linked_files_outside_the_manual_become_pages(tmp_path: Path) -> None:
    files = {
        "README.md": "",
        "docs/a.md": "[log](../LOG.md#new), [gone](../gone.md), [outside](../../secret.md)",
        "LOG.md": "[file](compose.yaml#L2)",
        "compose.yaml": "a: 1\n",
        "UNLINKED.md": "",
        "../secret.md": "",
    }
    (tmp_path / "root/docs").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / "root" / name).write_text(text)
    into = tmp_path / "site/pages"
    stage(tmp_path / "root", into)
    staged = {str(path.relative_to(into)) for path in into.parent.rglob("*.*")}
    assert staged == {"README.md", "docs/a.md", "LOG.md", "compose.yaml.md"}
    assert (into / "LOG.md").read_text() == "[file](compose.yaml.md)"
    assert "yaml\na: 1\n" in (into / "compose.yaml.md").read_text()


def test_lists_and_tables_are_rewritten_for_the_site() -> None:
    rewritten = pages.in_site_dialect("Steps:\n1. one\n   - inner\n     more\n\n| a |\n|---|\n| `x\\|y` |\n")
    assert re.sub("\n\n+", "\n\n", rewritten) == (
        "Steps:\n\n1. one\n\n    - inner\n        more\n\n| a |\n|---|\n| `x|y` |\n\n"
    )


def test_a_lost_block_and_a_script_of_another_host_are_reported() -> None:
    html = '<script src="https://cdn.example/a.js"></script><article><li>a - b</li></article>'
    assert list(differences("- a\n- b\n", html)) == [
        "loads https://cdn.example/a.js from another host",
        "has 2 <li> as a file, but 1 on the site",
    ]


def test_the_generated_reference_has_commands_options_and_requests() -> None:
    commands = pages.with_generated((ROOT / "docs/reference/cli.md").read_text())
    assert re.search(r"### threefold recover\n[^#]*\| `--into DIR` \|[^#]*```sh\nsudo threefold recover ", commands)
    assert "### threefold keys rotate\n" in commands
    requests = generated.requests()
    assert "| `POST /{kind}/{id}/answers` | queries, requests |" in requests
    assert "| `GET /plan` |" in requests
