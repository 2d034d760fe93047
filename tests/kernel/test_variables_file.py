"""A file of variables is read as meant, or its faulty line is named without its text."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from threefold.host.systemd.shell_variables import keep_variables
from threefold.host.systemd.system_settings import VARIABLES_FILE, load_variables, read_system
from threefold.kernel.disk.variables_file import read_variables, refresh_variables
from threefold.kernel.errors import BadInput


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "threefold.env"
    path.touch(mode=0o600)
    return path


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("export A='two words'", "two words"),
        ("A=key  # it's the first", "key"),
        ('\ufeff export\tA = "a # b"\t# c', "a # b"),
        ("A = two words ", "two words"),
        ("A=#a#b==", "#a#b=="),
        ("A= # later", ""),
        ("A=$x; y=1", "$x; y=1"),
        (r'export A="\$x; y=1"', "$x; y=1"),
        (r'A="\"$x\\ \n"', r'"$x\ \n'),
        ("A='{\nD=\\\\4\n}'", "{\nD=\\\\4\n}"),
    ],
)
def test_a_line_is_read_as_meant_and_can_be_replaced(file: Path, line: str, value: str, end: str) -> None:
    file.write_bytes(end.join([line, "", "# C=1", "export A", "B=2"]).encode())
    assert read_variables(file) == {"A": value, "B": "2"}
    keep_variables(file, {"A": "new"}, file.owner())
    assert read_variables(file) == {"A": "new", "B": "2"}
    assert line not in file.read_text()


@pytest.mark.parametrize(
    "line",
    [
        "hush",
        "A: hush",
        "set A=hush",
        "export A=hush D=4",
        "export A=hush;",
        "A=hush; export A",
        'export A="$(cat hush)"',
        "export A=${hush}",
        "A=hush\xa0# the first",
        "A='hush",
        'A="hu"sh',
        "A=hush\\x",
        "A=\u201chush\u201d",
        "A=hush\xa0",
        "A=hush\0",
    ],
)
def test_a_doubtful_line_is_named_by_its_number(file: Path, line: str) -> None:
    file.write_bytes(f"B='1\r\n2'\r{line}\nC='3'\n".encode())
    with pytest.raises(BadInput, match="env: line 3 ") as caught:
        read_variables(file)
    assert "hush" not in caught.value.message.removeprefix(str(file)) + caught.value.hint


@pytest.mark.parametrize("line", ["export A=1", "A=1 # one", "A='1' # one", "\ufeffA=1"])
def test_a_line_that_systemd_would_misread_is_refused(file: Path, line: str) -> None:
    file.write_text(line)
    with pytest.raises(BadInput, match=r"line 1 .* systemd"):
        read_system("threefold", file.with_suffix(".toml"))


def test_a_service_warns_of_a_line_and_keeps_its_other_keys(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text("OPEN='hush\nexport KEY='old'\n")
    with patch.dict(os.environ, {VARIABLES_FILE: str(file)}):
        load_variables()
        assert os.environ["KEY"] == "old"
        assert "line 1 has a quote" in capsys.readouterr().err
        file.write_text("OPEN='hush\nexport KEY='new' # today\n")
        refresh_variables(["KEY"])
        assert os.environ["KEY"] == "new"
        with pytest.raises(BadInput, match="line 1"):
            refresh_variables(["OPEN"])
