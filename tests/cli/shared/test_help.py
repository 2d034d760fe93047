"""The help of every command: complete, readable at any width, and fast."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer.core import TyperGroup

from threefold.cli.main import make_app
from threefold.cli.shared.help import plain, summary

# Prints every help page after importing only the signatures.
_PAGES = """
import json, typer
from tests.cli.shared.test_help import pages
from threefold.cli.main import make_app
from threefold.cli.shared.signatures import signatures_only
with signatures_only():
    print(json.dumps(pages(typer.main.get_command(make_app()))))
"""
# Prints the modules that a command has imported when it ends.
_IMPORTED = """
import atexit, sys
atexit.register(lambda: sys.stderr.write(" ".join(sys.modules)))
from threefold.cli.main import run
run()
"""


def pages(group: Any, above: Any = None) -> dict[str, str]:
    context = typer.Context(group, info_name=group.name, parent=above, help_option_names=["-h", "--help"])
    found = {context.command_path: group.get_help(context)}
    if isinstance(group, TyperGroup):
        for each in group.commands.values():
            found |= pages(each, context)
    return found


def commands(group: Any, path: str = "threefold") -> Iterator[tuple[str, Any]]:
    yield path, group
    for name, each in group.commands.items() if isinstance(group, TyperGroup) else ():
        yield from commands(each, f"{path} {name}")


@pytest.fixture(scope="module")
def everything() -> Any:
    return typer.main.get_command(make_app())


@pytest.mark.parametrize("columns", [60, 80])
def test_help_pages_contain_every_text_and_fit_the_width(
    everything: Any, columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    shown = pages(everything)
    assert len(shown) > 35
    for path, command in commands(everything):
        page = shown[path]
        words = re.sub(r"\x1b\[\d*m|\\\n", "", page).split()
        texts = [command.help, *(getattr(each, "help", None) for each in command.params)]
        for text in filter(None, texts):
            wanted = plain(text).split()
            found = any(words[at : at + len(wanted)] == wanted for at in range(len(words)))
            # The name of an option may appear between the lines of its text.
            assert found or all(word in words for word in wanted), (path, text)
        long = [line for line in page.splitlines() if len(re.sub(r"\x1b\[\d*m", "", line)) > columns]
        assert long == [], path


def test_help_pages_show_settings_sections_with_brackets(everything: Any) -> None:
    shown = pages(everything)
    named = {
        (path, section)
        for path, command in commands(everything)
        for section in re.findall(r"\[+[a-z_]+\]+", command.help or "")
        if section != "[bold]"
    }
    assert ("threefold prune", "[retention]") in named
    assert [each for each in named if each[1] not in shown[each[0]]] == []


def test_every_example_contains_a_command(everything: Any) -> None:
    for path, command in commands(everything):
        _, heading, examples = plain(command.help or "").partition("Example")
        for paragraph in filter(None, examples.lstrip("s:").split("\n\n") if heading else []):
            assert "threefold " in paragraph, path


def test_help_is_the_same_with_signatures_only(everything: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    done = subprocess.run([sys.executable, "-c", _PAGES], capture_output=True, text=True, check=True)
    assert json.loads(done.stdout) == pages(everything)


def test_the_command_list_has_the_summary_of_each_command(everything: Any) -> None:
    listed = typer.main.get_command(make_app(""))
    assert isinstance(listed, TyperGroup)
    for name, verb in everything.commands.items():
        assert summary(verb.help or "") != ""
        assert summary(listed.commands[name].help or "") == summary(verb.help or ""), name
        assert getattr(listed.commands[name], "rich_help_panel") == verb.rich_help_panel  # noqa: B009 - a subclass's


@pytest.mark.parametrize("arguments", ["--help", "--version", "recover --help", "crm serve -h"])
def test_help_imports_no_large_libraries(arguments: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", _IMPORTED, *arguments.split()], capture_output=True, text=True, check=True
    )
    heavy = {
        "pydantic",
        "psycopg",
        "obstore",
        "fastapi",
        "cryptography",
        "structlog",
        "rich",
        "threefold.assembly.settings.sections",
    }
    imported = set(done.stderr.splitlines()[-1].split())
    assert "typer" in imported
    assert imported & heavy == set()


def test_an_option_may_have_the_value_help() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "threefold", "eject", "--store", "--help", "--to", "/x", "--config", "/none.toml"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, "/none.toml" in done.stderr) == (2, True), done.stderr
