"""The commands in hints work as the reader types them."""

from __future__ import annotations

import ast
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.core import TyperGroup

import threefold as package
from tests.support.command_line import place, threefold  # noqa: F401 - a fixture
from tests.support.command_tree import commands
from tests.support.docs.grammar import parser, problem
from threefold.cli.records import records_view
from threefold.cli.shared.invocation import for_shell, invocation, use_settings
from threefold.kernel import local_files
from threefold.kernel.output.hints import Shell, as_typed, commands_in
from threefold.kernel.output.user_shell import program_for_sudo
from threefold.settings.home import admin_option

_SUDO = Shell(sudo="sudo ", is_root=False, settings="--config F", folder="dr", system="dr")
# Runs each argument as a command line of the user nobody. The checkout or Python may be in a private folder, such as
# /root, so imports keep root's rights. The installation always seems to be in such a folder.
_AS_NOBODY = """
import builtins, contextlib, os, sys
import threefold.cli.check.run, threefold.cli.down.run, threefold.cli.status.run, threefold.cli.up.run
from threefold.cli.main import make_app, run

def import_as_root(*arguments, plain_import=builtins.__import__, **options):
    user = os.geteuid()
    os.seteuid(0)
    try:
        return plain_import(*arguments, **options)
    finally:
        os.seteuid(user)

make_app()
builtins.__import__ = import_as_root
sys.prefix = os.path.abspath("dr/.venv")
os.setresuid(65534, 65534, 0)
for line in sys.argv[1:]:
    sys.argv = ["threefold", *line.split()]
    with contextlib.suppress(SystemExit):
        run()
"""
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize(
    ("written", "typed"),
    [
        ("threefold check", "sudo threefold check --config F"),
        ("run `threefold verify --deep` again", "run `sudo threefold verify --deep --config F` again"),
        ("threefold list shows the points", "sudo threefold list --config F shows the points"),
        ("Next:  threefold recover --to '1 May'.", "Next:  sudo threefold recover --to '1 May' --config F."),
        ("[bold]threefold drill run[/]", "[bold]sudo threefold drill run --config F[/]"),
        ("threefold status --system crm", "sudo threefold status --system crm"),
        ("threefold down /x; threefold up --recover", "sudo threefold down /x; sudo threefold up dr --recover"),
        ("then start `threefold up`", "then start `sudo threefold up dr`"),
        ("run `threefold service install`", "run `sudo threefold service install dr`"),
        ("stop it:  kill -INT $(head -1 /x)", "stop it:  sudo kill -INT $(sudo head -1 /x)"),
        ("threefold eject --to . --quiet", "sudo threefold eject --config F --to . --quiet"),
        ("threefold files list 'a: ls -l -c'", "sudo threefold files list 'a: ls -l -c' --config F"),
        ("threefold files list a/Inc. --deleted", "sudo threefold files list --config F a/Inc. --deleted"),
        ("it's late: threefold check; it's", "it's late: sudo threefold check --config F; it's"),
        ("threefold files list ...", "sudo threefold files list ... --config F"),
        ("see journalctl -u x", "see sudo journalctl -u x"),
        ("chown a: /x && chmod o+x /y", "sudo chown a: /x && sudo chmod o+x /y"),
        ("apt-get install a && echo b >> /etc/c", "sudo apt-get install a && echo b | sudo tee -a /etc/c"),
    ],
)
def test_a_command_is_completed_once(written: str, typed: str) -> None:
    assert as_typed(written, _SUDO) == as_typed(typed, _SUDO) == typed
    assert as_typed(written, Shell()) == written


@pytest.mark.parametrize(
    "text",
    [
        "`threefold up` is not running",
        "the output of `threefold drill public-key`",
        "# Written by threefold recover",
        "  pre_promote: threefold catch-up",
        "docker compose run threefold status",
        "RUN apt-get update && apt-get install x",
        "see threefold status --help",
        'no row has "then run threefold check"',
        shlex.quote("Bob's notes: sudo echo >> /etc/x; rm -r y"),
        "ExecStop=/bin/sh -c 'sleep 1; systemctl stop x'",
        "# Change it with `systemctl edit`.",
        "systemctl start failed: no such unit",
    ],
)
def test_other_text_stays(text: str) -> None:
    assert as_typed(text, _SUDO) == text


def test_the_command_that_applies_an_undo_has_sudo(monkeypatch) -> None:
    monkeypatch.setattr("threefold.cli.shared.invocation.calling_shell", lambda _: _SUDO)
    with invocation(for_person=True):
        assert records_view._command(["undo", "7"], "--apply").text == "  sudo threefold records undo 7 --apply"


def test_a_hint_names_the_superuser_that_init_has_found(tmp_path: Path) -> None:
    assert admin_option(tmp_path) == "--admin postgres"
    (tmp_path / local_files.SUPERUSER).write_text("db admin\n")
    assert admin_option(tmp_path) == "--admin 'db admin'"


def test_each_command_gets_the_settings_in_the_form_that_it_takes() -> None:
    for path, command in commands(parser()):
        if not isinstance(command, TyperGroup):
            sudo, _, *words = shlex.split(as_typed(path, _SUDO))
            assert (sudo, problem(words, whole=False)) == ("sudo", ""), path
            assert ("--config" in words) == any(each.name == "config" for each in command.params), path


def _texts(node: ast.AST) -> list[str]:
    """The strings and the commands of a module, without docstrings. A computed part is spelled VALUE."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return []
    if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Command" and _texts(node.args[0]) != [""]:
        words = [each.value if isinstance(each, ast.Constant) else "VALUE" for each in node.args]
        return [" ".join(["threefold", *words])]
    if isinstance(node, ast.JoinedStr):
        return ["".join(str(each.value) if isinstance(each, ast.Constant) else " VALUE" for each in node.values)]
    if isinstance(node, ast.Constant):
        return [node.value] if isinstance(node.value, str) else []
    return [text for child in ast.iter_child_nodes(node) for text in _texts(child)]


def test_the_commands_in_all_messages_parse() -> None:
    sources = (file.read_text() for file in Path(package.__file__).parent.rglob("*.py"))
    texts = {
        text for source in sources if re.search(r"threefold |Command\(", source) for text in _texts(ast.parse(source))
    }
    proposed = {command for text in texts for command in commands_in(text.replace("  VALUE", " VALUE"))}
    assert len(proposed) > 100
    problems = {each: problem(shlex.split(each.replace("--system", "--config"))[1:], whole=False) for each in proposed}
    # A computed part may hold options, and a sentence may go on after its command.
    assert {each: why for each, why in problems.items() if why and "extra argument" not in why} == {}


@as_root
@pytest.mark.parametrize(
    ("through_sudo", "where", "typed"),
    [
        ("", "my dr", "threefold check"),
        ("/bin/bash", ".", "threefold check"),
        ("", "/", "threefold check --config '{config}'"),
        ("/opt/bin/threefold status", "my dr", "sudo {program} check"),
    ],
)
def test_hints_follow_the_way_in_which_the_command_was_called(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, through_sudo: str, where: str, typed: str
) -> None:
    config = tmp_path / "my dr/threefold.toml"
    config.parent.mkdir()
    config.touch()
    monkeypatch.chdir(tmp_path / where)
    monkeypatch.setenv("SUDO_COMMAND", through_sudo)
    monkeypatch.setenv("SUDO_UID", "1000")
    with invocation(for_person=True):
        use_settings(config)
        assert for_shell("threefold check") == typed.format(config=config, program=program_for_sudo())


@as_root
def test_a_hint_under_sudo_runs_with_the_path_of_sudo_and_json_stays(tmp_path: Path) -> None:
    sudo = {"SUDO_COMMAND": "/opt/bin/threefold status", "SUDO_UID": "1000"}
    (program,) = re.findall(r"`sudo (.*) init`", threefold("status", cwd=tmp_path, **sudo).stderr)
    subprocess.run([*shlex.split(program), "--version"], env={"PATH": "/usr/bin"}, check=True)
    assert "`threefold init`" in threefold("status", "--json", cwd=tmp_path, **sudo).stdout


@as_root
def test_a_user_who_forgets_sudo_gets_the_command_with_it(place: Path) -> None:  # noqa: F811
    (place / "dr").mkdir(mode=0o700)
    (place / "dr/threefold.toml").touch()
    (place / "closed.toml").touch(mode=0o600)
    (place / "sudo").touch(mode=0o755)
    lines = ["status", "check --config dr/threefold.toml", "up dr", "down", "status --config closed.toml"]
    command = [sys.executable, "-c", _AS_NOBODY, *lines]
    done = subprocess.run(command, cwd=place, env={"PATH": str(place)}, capture_output=True, text=True, check=False)
    said = re.sub(r"\\\n *", "", done.stderr)
    assert re.findall(r"run:\s+sudo .*?threefold (.*)", said) == lines, said
    assert said.startswith("error: threefold.toml not found\nhint: if the settings are in a folder that is closed")


def test_a_package_names_the_pages_of_its_manual_by_their_paths(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "THREEFOLD_VERSION").touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "runtime"))
    others = "/srv/docs/howto/a.md, 'docs/howto/b.md' and docs/offer.md"
    with invocation(for_person=True):
        text = for_shell(for_shell(f"see docs/howto/stores/sftp.md#keys, not {others}"))
    assert text == f"see {tmp_path}/docs/howto/stores/sftp.md#keys, not {others}"
