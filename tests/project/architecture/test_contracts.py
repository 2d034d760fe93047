"""The project's rules: layers, links, terms and decisions."""

from __future__ import annotations

import graphlib
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import grimp
import pytest

from tests.support import ROOT
from tests.support.docs.pages import every_page

PACKAGES = ("threefold", "threefold_crm")
SOURCES = sorted((ROOT / "src").rglob("*.py"))
PAGES = [ROOT / page for page in every_page()]
IMPURE = ("asyncio", "obstore", "psycopg", "random", "time", "threefold.kernel.clock")
# Modules with I/O whose data classes and protocols pure modules import. The chain of imports ends there.
WITH_TYPES = (
    "threefold.features.drill.application",
    "threefold.features.drill.new_machine",
    "threefold.protect.sites.agent_beacon",
    "threefold.features.standby.position",
    "threefold.features.undo.watcher_beacon",
    "threefold.health.monitor.faults",
    "threefold.host.process_table",
    "threefold.protect.reports.files_beacon",
    "threefold.protect.reports.leader_beacon",
    "threefold.recover.plan.recovery_log",
    "threefold.recover.wal.stop_point",
    "threefold.storage.quorum.upgrade_notice",
    "threefold_crm.demo.customers",
    "threefold_crm.request_context",
)


def module_name(path: Path) -> str:
    return ".".join(path.relative_to(ROOT / "src").with_suffix("").parts)


def docstring(path: Path) -> str:
    found = re.match(r'r?"""(.*?)"""', path.read_text(), re.DOTALL)
    return found[1] if found else ""


def test_imports_follow_the_layers() -> None:
    linter = Path(sys.executable).with_name("lint-imports")
    environment = {**os.environ, "PYTHONPATH": "src"}
    done = subprocess.run(
        [linter, "--no-cache"], cwd=ROOT, capture_output=True, text=True, env=environment, check=False
    )
    assert done.returncode == 0, done.stdout


def test_pure_modules_use_no_clock_random_numbers_network_or_database() -> None:
    """A module is pure if its docstring says so. The rule includes what it imports through other modules."""
    graph = grimp.build_graph(*PACKAGES, include_external_packages=True, cache_dir=None)
    for module in WITH_TYPES:
        graph.remove_module(module)
    impure = set().union(*map(graph.find_downstream_modules, IMPURE))
    pure = {module_name(path) for path in SOURCES if re.search(r"\bPure\b", docstring(path))}
    assert len(pure) > 200
    chains = [graph.find_shortest_chain(module, each) for module in sorted(pure & impure) for each in IMPURE]
    assert [" -> ".join(chain) for chain in chains if chain] == []


def test_no_modules_import_each_other() -> None:
    """Imports inside functions count."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    graphlib.TopologicalSorter(imports).prepare()  # raises an error that names the cycle


def test_every_package_says_what_belongs_there() -> None:
    assert [module_name(path) for path in SOURCES if path.name == "__init__.py" and not docstring(path)] == []


def test_tests_mirror_the_source() -> None:
    folders = {path.parent.relative_to(ROOT / "tests") for path in (ROOT / "tests").rglob("test_*.py")}
    mirrored = [folder for folder in folders if folder.parts[:1] not in {("system",), ("project",)}]
    packages = [
        Path("threefold_crm", *each.parts[1:]) if each.parts[:1] == ("crm",) else "threefold" / each
        for each in mirrored
    ]
    assert [each for each in packages if not (ROOT / "src" / each / "__init__.py").exists()] == []


def test_modules_that_the_source_names_exist() -> None:
    paths = [str(path) for path in (*SOURCES, *ROOT.glob("*.py"), *(ROOT / "tests").rglob("*.py"))]
    named = {
        (name, path.name) for path in SOURCES for name in re.findall(r"(?<![\w/.*}])[\w/]+\.py\b", path.read_text())
    }
    assert [(name, by) for name, by in named if not any(path.endswith(f"/{name}") for path in paths)] == []


def test_pages_that_the_source_names_exist() -> None:
    """Hints of errors and the alert rules send users there."""
    texts = (path.read_text() for path in (*SOURCES, *(ROOT / "src").rglob("*.yml")))
    for page, anchor in {each for text in texts for each in re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", text)}:
        headings = re.findall(r"(?m)^#+ (.*)", (ROOT / page).read_text().lower())
        assert not anchor or anchor in {re.sub(r"[^\w -]", "", each).replace(" ", "-") for each in headings}, page


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_in_the_documentation_are_valid(page: Path) -> None:
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    for target in re.findall(r"\]\(([^)#\s]+)(?:#[^)]*)?\)", text):
        if "://" not in target and not target.startswith("mailto:"):
            assert (page.parent / target).exists(), f"{page.name} links to {target}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_modules_and_make_targets_in_the_documentation_exist(page: Path) -> None:
    text = page.read_text()
    for module in re.findall(r"`([\w/]+/\w+\.py)`", text):
        assert (ROOT / module).exists() or any(path.match(module) for path in SOURCES), module
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for target in re.findall(r"(?:`|^    )make ([a-z-]+)", text, re.MULTILINE):
        assert target in targets, target


def test_the_tour_names_code_that_exists() -> None:
    """test_modules_and_make_targets_in_the_documentation_exist checks its files."""
    text, source = (ROOT / "ARCHITECTURE.md").read_text(), "".join(path.read_text() for path in SOURCES)
    members = re.findall(r"`([A-Z][a-z]\w+)\.(\w+)`", text)
    assert members
    for owner, member in members:
        assert re.search(rf"(?ms)^class {owner}\b(?:(?!^class ).)*?(def |self\.){member}\b", source), (
            f"{owner}.{member}"
        )


def test_the_critical_files_are_in_the_folders_that_the_tour_names() -> None:
    table = (ROOT / "ARCHITECTURE.md").read_text().split("| the fault | in | the files |")[1].split("\n\n")[0]
    rows = re.findall(r"(?m)^\|[^|]*\| (?:`(\S+)` )?\| (.*) \|$", table)
    assert len(rows) > 15
    named = [(folder, file) for folder, files in rows for file in re.findall(r"`(\S+\.py)`", files)]
    top = ROOT / "src/threefold"
    assert [file for folder, file in named if not ((top / folder / file).exists() or (top / file).exists())] == []


def test_files_have_distinct_names() -> None:
    """Each verb has the same two files."""
    names = Counter(path.name for path in SOURCES if not re.search(r"/(cli|commands)/\w+/(options|run).py", str(path)))
    assert [name for name, count in names.items() if count > 1] == ["__init__.py"]


def test_public_classes_have_distinct_names() -> None:
    """sftp_program.py stands alone, and runs on another machine."""
    texts = (path.read_text() for path in SOURCES if path.name != "sftp_program.py")
    names = Counter(name for text in texts for name in re.findall(r"(?m)^class ([A-Z]\w*)", text))
    assert [name for name, count in names.items() if count > 1] == []


def test_the_glossary_has_the_core_terms() -> None:
    glossary = (ROOT / "docs/reference/glossary.md").read_text()
    for word in (
        "epoch", "slot", "entry", "seal", "settled", "quorum", "segment",
        "snapshot", "chunk", "pack", "recovery point", "beacon", "site",
    ):  # fmt: skip
        assert f"**{word}**" in glossary, word


def test_every_decision_names_an_alternative() -> None:
    """Each section has a table of its decisions, and each row says what was rejected."""
    _, *sections = (ROOT / "DECISIONS.md").read_text().split("\n## ")
    assert sections
    for section in sections:
        tables = re.findall(r"(?m)^\| decision \| rather than \|\n\|---\|---\|\n((?:\|.*\n)+)", section)
        assert tables, f"{section.splitlines()[0]}: add a table with the columns `decision` and `rather than`"
        rows = "".join(tables).splitlines()
        assert [row for row in rows if not re.fullmatch(r"\| \S[^|]* \| \S[^|]* \|", row)] == []


def test_the_sources_have_no_todo_marks() -> None:
    marks = re.compile(r"\b(TODO|FIXME|XXX)\b")
    assert [path.name for path in SOURCES if marks.search(path.read_text())] == []


def test_every_command_names_itself_for_the_traffic_record() -> None:
    """Otherwise `threefold cost` does not count its requests."""
    folders = ROOT / "src/threefold/cli", ROOT / "src/threefold_crm/commands"
    calls = {
        f"{path.name}: {line.strip()}"
        for folder in folders
        for path in folder.rglob("*.py")
        for line in path.read_text().splitlines()
        if "open_parts(" in line and "verb=" not in line
    }
    assert calls == set()
