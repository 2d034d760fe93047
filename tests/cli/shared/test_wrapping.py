"""Long lines break between words, and what a person copies from them still works."""

import shlex
import subprocess

import pytest

from tests.support.plain_output import assert_plain, lapses, unwrapped
from threefold.cli.shared.output import Output
from threefold.cli.shared.wrapping import wrap
from threefold.kernel.errors import BadInput

PATH = "/srv/disaster-recovery/of-the-company/threefold.toml"
SENTENCE = f"The store's answer is late, so the server's {PATH} is read by `threefold store status` after 10 s."


@pytest.mark.parametrize("width", range(56, 100, 7))
def test_a_sentence_keeps_its_paths_commands_and_units_whole(width):
    text = wrap(f"hint: {SENTENCE}", width)
    assert unwrapped(text) == f"hint: {SENTENCE}"
    assert all(each in text for each in (PATH, "`threefold store status`", "10 s"))
    assert max(map(len, text.splitlines())) <= width


def test_a_command_at_the_end_gets_its_own_line():
    command = f"threefold status --config {PATH}"
    assert wrap(f"To see the state: {command}", 80) == f"To see the state:\n  {command}"


@pytest.mark.parametrize("width", [40, 60, 80])
def test_a_shell_reads_a_wrapped_command_as_the_same_arguments(width):
    arguments = ["recover", "--config", PATH, "--into", "/srv/Anna's  new, data. folder", "--start", "--port", "5432"]
    text = wrap(f"  threefold {shlex.join(arguments)}", width)
    assert "\\\n" in text
    script = f'threefold() {{ printf "%s\\n" "$@"; }}\n{text}'
    assert subprocess.check_output(["/bin/sh", "-c", script], text=True).splitlines() == arguments


def test_a_shell_command_among_sql_gets_its_own_line():
    command = "/usr/lib/postgresql/15/bin/pg_checksums --enable -D /var/lib/data"
    assert wrap(f"-- shell, as postgres: {command}", 80) == f"-- shell, as postgres:\n  {command}"


def test_sql_breaks_outside_its_values_and_comments():
    sql = "ALTER SYSTEM SET synchronous_standby_names = 'FIRST 2 (threefold, threefold_files)'; -- and restart it"
    assert wrap(f"on the primary: {sql}", 80).splitlines() == [
        "on the primary:",
        "  ALTER SYSTEM SET synchronous_standby_names =",
        "    'FIRST 2 (threefold, threefold_files)';",
        "  -- and restart it",
    ]


@pytest.mark.parametrize(
    "line",
    [
        "  hostssl replication threefold 2001:db8::1/128 scram-sha-256",
        '  - "host replication threefold 2001:db8::1/128 scram-sha-256"',
        "  pre_promote: threefold catch-up --data-dir DIR --server URL",
        'dsn = "host=db.example.com port=5432 user=threefold dbname=postgres"',
    ],
)
def test_a_line_of_a_configuration_file_stays(line):
    assert wrap(line, 40) == line


def test_colours_take_no_room():
    line = f"\x1b[33mwarning:\x1b[0m {'word ' * 13}ending"
    assert wrap(line, 80) == line


@pytest.mark.parametrize("say", [Output.note, Output.warn, lambda to, text: to.report({}, text)])
def test_messages_are_wrapped_only_if_the_width_is_known(say, capsys, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    say(Output(), SENTENCE)
    assert SENTENCE in "".join(capsys.readouterr())
    monkeypatch.setenv("COLUMNS", "80")
    say(Output(), SENTENCE)
    assert_plain("".join(capsys.readouterr()), whole=[PATH])


def test_an_error_is_one_line_in_a_pipe_and_wrapped_on_a_terminal(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    Output().error(BadInput(SENTENCE, hint=SENTENCE))
    assert capsys.readouterr().err == f"error: {SENTENCE}\nhint: {SENTENCE}\n"
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    Output().error(BadInput(SENTENCE))
    assert_plain(capsys.readouterr().err, whole=[PATH])


@pytest.mark.parametrize(("options", "is_shown"), [({}, False), ({"verbose": True}, True), ({"as_json": True}, True)])
def test_a_detail_needs_verbose_or_json(options, is_shown, capsys):
    Output(**options).detail("epoch 3")
    assert ("epoch 3" in "".join(capsys.readouterr())) is is_shown


@pytest.mark.parametrize(
    "text", ["the Leader runs", SENTENCE, "/srv/fol…", "Some commits may be missing. Some commits\nmay be missing."]
)
def test_the_check_of_plain_output_finds_each_kind_of_lapse(text):
    assert lapses(text)
