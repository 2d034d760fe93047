"""The parsers of `threefold` and `threefold-sftp` accept each of their commands in the documentation.

In the README, the tutorial and the how-tos, a command inside a sentence must be whole too, because a reader types it.
To name a verb without its required options there, leave out the word `threefold`.
Bash checks the syntax of all commands.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.support.docs.grammar import innermost, options, problem, readings, sftp_problem
from tests.support.docs.pages import Written, blocks, commands, commands_of, every_page, guides, programs, spans

LANGUAGES = {"console", "ini", "json", "mermaid", "sh", "sql", "text", "toml", "yaml"}
# Options in the text that belong to other programs. The last one is that of `threefold-sftp free`.
OTHER_PROGRAMS = {"--build-arg", "--max-buckets", "--object-lock-enabled-for-bucket", "--with-new-stores"}
# Commands that need one of several options. They check that themselves, after the parser.
ONE_REQUIRED = {"files restore": ("--into", "--in-place")}
# An address for alerts, a login in a URL or a dsn, a variable with a literal value, and a password in SQL.
SECRET = re.compile(
    r"--(alert-)?(phone|webhook|heartbeat)[ =](?!file:|env:)|://[^/\s]*:[^/\s]*@|password=(?!file:|env:)"
    r"|(PASSWORD|PASSPHRASE|SECRET|KEY|TOKEN)=(?!\"?\$)|PASSWORD '"
)


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The parser looks for threefold.toml in the current folder, and for the file of `--system crm` or `NAME`."""
    (tmp_path / "crm.toml").touch()
    (tmp_path / "NAME.toml").touch()
    monkeypatch.setenv("THREEFOLD_SYSTEMS_DIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("THREEFOLD_CONFIG", raising=False)


def refusals(line: str, *, whole: bool = True, placeholders: bool = False) -> Iterator[str]:
    """Yield why the parsers refuse the commands of Threefold in a line of the shell."""
    for words in programs(line):
        program, *arguments = innermost(without_redirections(words)) or [""]
        if program == "threefold" and (why := problem(arguments, whole=whole, placeholders=placeholders)):
            yield why
        elif program == "threefold" and whole:
            yield from missing_choice(arguments)
        elif program == "threefold-sftp" and (why := sftp_problem(arguments, whole=whole)):
            yield why


def missing_choice(arguments: list[str]) -> Iterator[str]:
    for verbs, choices in ONE_REQUIRED.items():
        if arguments[:2] == verbs.split() and not set(choices) & set(arguments):
            yield f"threefold {verbs}: one of {', '.join(choices)} is required"


def without_redirections(words: list[str]) -> list[str]:
    for place, word in enumerate(words):
        if re.fullmatch(r"[<>]+&?", word):
            has_descriptor = words[place - 1] == "2"
            return words[: place - 1] if has_descriptor else words[:place]
    return words


def commands_in_files(page: str, text: str | None) -> Iterator[Written]:
    """Yield the commands in the files that a page shows, for systemd, Icinga, Patroni, Postfix and Compose."""
    for block in blocks(page, text):
        if block.language in {"sh", "console"}:
            continue
        for number, line in enumerate(block.text.splitlines(), start=block.line):
            if found := re.search(r"(?:^ExecStart=|argv=|command: )(\S*threefold .*)", line):
                yield Written(page, number, found[1])
            elif found := re.fullmatch(r" *command = (\[ .*threefold.* \])", line):
                yield Written(page, number, shlex.join(json.loads(found[1])))
            elif found := re.fullmatch(r" *command: \[(.*)\]", line):
                yield Written(page, number, "threefold " + found[1].replace(",", ""))


@cache
def shell_programs() -> frozenset[str]:
    """The words with which a command of the shell begins: those of the guides' code blocks, and a few common ones."""
    used = {words[0] for page in guides() for command in commands(page) for words in programs(command.text)}
    return frozenset({*used, "journalctl", "runuser", "ssh", "systemctl", "threefold-sftp"})


def commands_in_sentences(page: str, text: str | None = None) -> Iterator[Written]:
    """Yield each reading of the code spans that are commands. A program's name alone is no command."""
    for span in spans(page, text):
        words = re.sub(r"^(\w+=\S* )+", "", span.text).split()
        if len(words) > 1 and Path(words[0]).name in shell_programs() and "COMMAND" not in span.text:
            for reading in readings(span.text):
                yield Written(page, span.line, reading)


def wrong_commands(page: str, text: str | None = None) -> list[str]:
    """What the parsers refuse, each with file, line and reason. ``text``: instead of the page's content."""
    found = []
    for command in (*commands(page, text), *commands_in_files(page, text)):
        found += [f"{command}\n    {why}" for why in refusals(command.text)]

    is_guide = page in guides()
    for span in commands_in_sentences(page, text):
        found += [f"{span}\n    {why}" for why in refusals(span.text, whole=is_guide, placeholders=True)]
    return found


def wrong_syntax(page: str, text: str | None = None) -> list[str]:
    """What Bash cannot parse, each with file, line and reason."""
    typed: list[Written] = []
    for block in blocks(page, text):  # a loop in an `sh` block spans several of its commands
        typed += [block] if block.language == "sh" else commands_of(block)
    if page in guides():
        typed += commands_in_sentences(page, text)

    found = []
    for command in typed:
        bash = subprocess.run(["bash", "-n"], input=command.text, capture_output=True, text=True, check=False)
        if bash.returncode:
            found.append(f"{command}\n    {bash.stderr.splitlines()[0]}")
    return found


@pytest.mark.parametrize("page", every_page())
def test_the_command_line_accepts_each_command(page: str) -> None:
    wrong = wrong_commands(page)
    assert not wrong, "\n".join(["commands that do not exist in this form:", *wrong])


def test_bash_accepts_the_syntax_of_each_command() -> None:
    wrong = [each for page in every_page() for each in wrong_syntax(page)]
    assert not wrong, "\n".join(["commands that Bash cannot parse:", *wrong])


@pytest.mark.parametrize("page", guides())
def test_each_option_in_the_text_exists(page: str) -> None:
    named = {span: re.split(r"[ =]", span.text)[0] for span in spans(page) if span.text.startswith("--")}
    wrong = [str(span) for span, option in named.items() if option not in options() | OTHER_PROGRAMS]
    assert not wrong, "\n".join(["options that no command has:", *wrong])


@pytest.mark.parametrize("page", guides())
def test_no_command_contains_a_secret(page: str) -> None:
    """What is typed reaches the history, the list of processes, and the logs of sudo and PostgreSQL."""
    typed = [*commands(page), *(block for block in blocks(page) if block.language == "sql")]
    assert not [str(command) for command in typed if SECRET.search(command.text)]


@pytest.mark.parametrize("page", guides())
def test_each_code_block_names_its_language(page: str) -> None:
    wrong = [f"{page}:{block.line}: {block.text[:60]}" for block in blocks(page) if block.language not in LANGUAGES]
    assert not wrong, "\n".join([f"write ```LANGUAGE before it, one of {', '.join(sorted(LANGUAGES))}:", *wrong])


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("```sh\nthreefold list\nthreefold recover --onto /srv/crm --start\n```", "page.md:3: .*\n.*No such option"),
        ("```sh\nthreefold snapshots\n```", "page.md:2: .*\n.*No such command 'snapshots'"),
        ("```sh\nthreefold recover --port first\n```", "page.md:2: .*\n.*Invalid value for '--port'"),
        ("```sh\nthreefold eject --to /mnt\n```", "page.md:2: .*\n.*Missing option '--store'"),
        ("```sh\ncd crm && X=1 threefold list --to\n```", "page.md:2: .*\n.*--to"),
        ("```console\n$ threefold status --chek\nOK\n```", "page.md:2: .*\n.*--chek"),
        ("```ini\nExecStart=/opt/bin/threefold sentinel --nam x\n```", "page.md:2: .*\n.*--nam"),
        ("\nuse `threefold\nstatus --chek` for it", "page.md:2: .*\n.*--chek"),
        ("| `threefold crm read-only on\\|of` |", "page.md:1: .*\n.*'of'"),
        ("```sh\nsudo threefold eject --to /mnt\n```", "page.md:2: .*\n.*Missing option '--store'"),
        ("```sh\nsudo threefold-sftp free dr\n```", "page.md:2: .*\n.*--older-than"),
        ("```text\n  user=crm argv=/usr/bin/threefold crm mail-inn\n```", "page.md:2: .*\n.*mail-inn"),
        ("```yaml\n    command: [up, --admn, postgres]\n```", "page.md:2: .*\n.*--admn"),
    ],
)
def test_a_wrong_command_is_found_with_its_line(text: str, why: str) -> None:
    (found,) = wrong_commands("page.md", text)
    assert re.match(why, found), found


@pytest.mark.parametrize(
    "command",
    [
        "threefold eject",
        "threefold keys",
        "threefold recover --into",
        "threefold files restore uploads/a.pdf",
        "threefold eject --to DIR > log",
        "sudo threefold eject",
        "sudo -u threefold /opt/threefold/bin/threefold eject",
        "PGPASSWORD=secret threefold eject",
        "sudo env PGPASSWORD=secret threefold eject",
        "ssh -p 22 root@crm 'threefold eject'",
        "docker compose exec -u root up threefold eject",
        "docker compose --profile recover run --rm up eject",
        "docker run --rm -v ./dr:/etc/threefold threefold eject",
        "kubectl exec crm-0 -- threefold eject",
        "threefold-sftp hold",
        "sudo python3 threefold-sftp install",
    ],
)
def test_a_command_in_a_sentence_is_whole_in_a_guide_and_may_be_incomplete_elsewhere(command: str) -> None:
    assert len(wrong_commands("README.md", f"Run `{command}`.")) == 1
    assert wrong_commands("docs/reference/cli.md", f"See `{command}`.") == []


def test_a_sentence_may_name_a_verb_a_program_and_a_placeholder() -> None:
    text = "`eject`, `threefold`, `threefold-sftp`, `threefold init [DIR] [--port PORT]`, `docker compose run db psql`"
    assert wrong_commands("README.md", text) == []


def test_a_placeholder_hides_no_missing_argument() -> None:
    (found,) = wrong_commands("README.md", "`threefold records find --limit COUNT`")
    assert "Missing" in found


def test_wrong_syntax_is_found_in_a_block_and_in_a_sentence() -> None:
    text = "Run `ssh <host> ls (x)`.\n\n```sh\nfor each in 1 2; do echo\n```"
    assert [each.split(": ")[0] for each in wrong_syntax("README.md", text)] == ["README.md:4", "README.md:1"]
