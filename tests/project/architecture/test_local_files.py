"""Checks that only kernel/local_files.py spells the paths in a system's folder. Sentences may name the files."""

import ast
import re
from collections.abc import Iterator

import pytest

from tests.support import ROOT
from threefold.kernel import local_files

NAMES = {value for name, value in vars(local_files).items() if name.isupper() and isinstance(value, str)}
# A name such as "storage" is also a verb or a key of the settings, so it counts only where a path is built from it.
WORDS = {name for name in NAMES if re.fullmatch(r"[a-z-]+", name)}
# These files use a name for something else.
OTHER_USES = {
    ("threefold/cli/drill/from_sheet.py", "drills"),  # in the current folder
    ("threefold/kernel/disk/spare_files.py", ".spare"),  # the suffix of each file in that folder
    ("threefold/features/drill/workspace.py", "run"),  # in a drill's work folder
}


def spelled_in(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Constant(value=str(text)) if " " not in text:
                path = text.removeprefix("file:")
                if path.startswith(f"{local_files.SECRETS}/") or {path, path.removeprefix("/")} & (NAMES - WORDS):
                    yield text
            case ast.BinOp(op=ast.Div(), right=ast.Constant(value=str(text))) if text.partition("/")[0] in WORDS:
                yield text
            case ast.Call(func=ast.Name(id="Path"), args=[*_, ast.Constant(value=str(text))]) if text in WORDS:
                yield text


def test_no_other_module_spells_a_path_in_the_folder_of_a_system() -> None:
    source = ROOT / "src"
    files = set(source.rglob("*.py")) - {source / "threefold/kernel/local_files.py"}
    found = {(str(file.relative_to(source)), text) for file in files for text in spelled_in(file.read_text())}
    assert found == OTHER_USES


@pytest.mark.parametrize(
    "code",
    [
        'file.name == "threefold.toml"',
        'f"{folder}/up.lock"',
        'key == "file:keys/master.key"',
        'f"file:secrets/{name}"',
        'folder / "storage" / name',
        'folder / "run/S1.pid"',
        'Path("primary")',
    ],
)
def test_each_way_to_spell_a_path_is_found(code: str) -> None:
    assert list(spelled_in(code))
