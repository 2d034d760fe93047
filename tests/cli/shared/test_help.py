"""The help of every command: complete, readable at any width, and fast."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pkgutil import resolve_name
from typing import Any, get_type_hints

import pytest
import typer
from typer.core import TyperGroup

from tests.support.command_tree import commands
from threefold.cli.main import commands_of, make_app
from threefold.cli.shared.help import plain, summary

# Runs each argument as a command line, and then prints the imported modules.
_IMPORTED = """
import contextlib, sys
from threefold.cli.main import run
for line in sys.argv[1:]:
    sys.argv = ["threefold", *line.split()]
    with contextlib.suppress(SystemExit):
        run()
sys.stderr.write(" ".join(sys.modules))
"""
_LARGE = {"asyncio", "cryptography", "fastapi", "httpx", "obstore", "psycopg", "pydantic", "rich", "structlog"}
_LIGHT = re.compile(
    r"threefold\.(kernel(\.(errors|report|version|installation|local_files|store_kinds|file_versions))?"
    r"|kernel\.network(\.loopback)?|kernel\.protocols(\.phone_address)?|health(\.alerts(\.channel_kinds)?)?"
    r"|kernel\.output(\.(finding|hints|remedy|user_shell))?|kernel\.process(\.process_image)?"
    r"|cli(\.\w+(\.options)?|\.shared\.(channel_options|find_settings|help|invocation|log_mode|past_folder|settings_options))?)"
    r"|threefold\.(former_names|features(\.crm_plugin)?)|threefold_crm(\.plugin|\.commands(\.\w+(\.options)?)?)?"
)


def pages(group: Any, above: Any = None) -> dict[str, str]:
    context = typer.Context(group, info_name=group.name, parent=above, help_option_names=["-h", "--help"])
    found = {context.command_path: group.get_help(context)}
    if isinstance(group, TyperGroup):
        for each in group.commands.values():
            found |= pages(each, context)
    return found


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


def test_a_dozen_everyday_commands_fit_on_the_first_screen(everything: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    screen = "\n".join(pages(everything)["threefold"].splitlines()[:24])
    heading, *rows = screen.split("\n\n")[2].splitlines()
    assert "Everyday commands" in heading
    assert len(rows) == 12
    assert [row.split()[0] for row in rows[:3]] == ["init", "up", "status"]


def test_a_wrapped_example_has_the_same_arguments(everything: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def examples(columns: int) -> list[list[str]]:
        monkeypatch.setenv("COLUMNS", str(columns))
        blocks = re.findall(r"Examples?:.*\n((?:.+\n)+)", "\n".join(pages(everything).values()))
        return [shlex.split(block.replace("\\\n", "")) for block in blocks]

    assert examples(40) == examples(100) != []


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


def test_a_help_page_names_only_options_that_its_command_has(everything: Any) -> None:
    """Code spans, and sentences with another command, may name any option."""
    unknown = []
    for path, command in commands(everything):
        own = {"--help", *(name for each in command.params for name in (*each.opts, *each.secondary_opts))}
        texts = filter(None, [command.help, *(getattr(each, "help", None) for each in command.params)])
        sentences = [each for text in texts for each in re.split(r"\.\s|\n\n", text) if "threefold" not in each]
        named = re.findall(r"(?<![\w-])--[a-z][\w-]*", re.sub(r"`[^`]*`", "", " ".join(sentences)))
        unknown += [f"{path} {option}" for option in named if option not in own]
    assert unknown == []


def test_each_verb_has_a_summary_and_each_command_its_work(everything: Any) -> None:
    for name, verb in everything.commands.items():
        assert summary(verb.help or "") != ""
        for options in commands_of(name).values():
            assert list(get_type_hints(resolve_name(options.work)).values()) == [options, type(None)], options.work


def _python(script: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=True, env=os.environ | variables)


def _assert_no_work_is_imported(done: subprocess.CompletedProcess[str]) -> None:
    imported = set(done.stderr.splitlines()[-1].split())
    assert "typer" in imported
    assert [
        name for name in imported if name.startswith(("threefold.", "threefold_crm")) and not _LIGHT.fullmatch(name)
    ] == []


def test_no_help_imports_work(everything: Any) -> None:
    """The time of the help follows from what it imports; bench/start.py measures it."""
    lines = [
        "--version",
        "-h recover",
        *(f"{path} --help".removeprefix("threefold ") for path, _ in commands(everything)),
    ]
    done = _python(_IMPORTED, *lines)
    assert done.stdout.count("Usage: ") == len(lines) - 1
    _assert_no_work_is_imported(done)
    assert _LARGE.isdisjoint(done.stderr.split())


@pytest.mark.parametrize(
    ("typed", "offered"),
    [("rec", "records recover"), ("crm ver", "verify-log"), ("recover --to latest --sy", "--system")],
)
def test_the_shell_completes_without_importing_work(typed: str, offered: str) -> None:
    line = {"COMP_WORDS": f"threefold {typed}", "COMP_CWORD": str(len(typed.split()))}
    done = _python(_IMPORTED, "", _THREEFOLD_COMPLETE="complete_bash", **line)
    assert done.stdout.split() == offered.split()
    _assert_no_work_is_imported(done)


def test_an_option_may_have_the_value_help() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "threefold", "eject", "--store", "--help", "--to", "/x", "--config", "/none.toml"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, "/none.toml" in done.stderr) == (2, True), done.stderr
