"""Assembles the folder that the Debian package and the archive both hold, and checks that it runs elsewhere."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import Distribution, distributions
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.package import stages
from tools.package.stages import GLIBC, HERE, LIBRARIES, ROOT, STANDARD_LIBRARY, Stages, run

_COMPLETIONS = {
    "bash": "share/bash-completion/completions/threefold",
    "fish": "share/fish/vendor_completions.d/threefold.fish",
    "zsh": "share/zsh/site-functions/_threefold",
}
LINKS = ("bin/threefold", *_COMPLETIONS.values())  # an installer links them below /usr or /usr/local
_READERS = "_wal_readers_*"
_READERS_FOLDER = "threefold/postgres/wal"
# The libraries of the packages that debian/control depends on.
_OF_THE_MACHINE = re.compile(r"(ld-linux.*|lib(c|dl|m|pthread|resolv|rt|util|gcc_s|stdc\+\+|z))\.so\.\d")
_SYSTEM_MODULES = ("fcntl", "mmap", "os", "resource", "select", "signal", "socket", "time")
_LICENCE_FILE = re.compile(r"(?i)(licen[cs]e|copying|copyright|notice\b|third.party.notice)")
_RELATIVE_LINK = re.compile(r"\]\((\.*[\w/][\w./-]*)[#)]")


def assemble(tree: Path, version: str, cached: Stages) -> None:
    """Create the folder ``tree``, from which bin/threefold runs."""
    run("cp", "-a", cached.base(), tree)
    shutil.copytree(HERE / "files", tree, dirs_exist_ok=True)
    (tree / "THREEFOLD_VERSION").write_text(f"{version}\n")
    (tree / "libexec/links").write_text("".join(f"{link}\n" for link in LINKS))
    modules = [*_adapt_python(tree), *_add_threefold(tree, version, cached.builder())]
    stages.compile_modules(cached.python() / "runtime/bin/python3", tree, *modules)
    _add_completions(tree)
    add_manual(tree)
    for lock in (stages.PYTHON_LOCK, ROOT / "requirements.lock"):
        shutil.copy(lock, tree / "licenses")
    (tree / "licenses/README").write_text("\n".join(_licences(tree)))
    run("chmod", "-R", "u+w,a+rX,go-w,a-s", tree)
    _check_binaries(tree)
    _check_system_calls(tree)


def add_manual(tree: Path) -> None:
    """Copy the manual and every file that its links reach, at their own paths, so that the links still work."""
    waiting = [ROOT / name for name in ("README.md", "CHANGELOG.md", "SECURITY.md", "LICENSE")]
    waiting += (ROOT / "docs").rglob("*")
    while waiting:
        file = waiting.pop()
        copy = tree / file.relative_to(ROOT)
        if copy.exists() or not file.is_file() or "__pycache__" in file.parts:
            continue

        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
        if file.suffix == ".md":
            targets = _RELATIVE_LINK.findall(file.read_text())
            waiting += [Path(os.path.normpath(file.parent / target)) for target in targets]


def _adapt_python(tree: Path) -> list[Path]:
    """Let Python find the libraries, and the machine's authorities and time zones. Returns the changed modules."""
    standard = tree / STANDARD_LIBRARY
    shutil.copy(HERE / "python/sitecustomize.py", standard)
    with (standard / "ssl.py").open("a") as module:
        module.write((HERE / "python/ssl.py.append").read_text())
    return [standard / "sitecustomize.py", standard / "ssl.py"]


def _add_threefold(tree: Path, version: str, builder: Path) -> list[Path]:
    """Build the wheel with the package's Python, and unpack it. Returns its folders.

    The builder keeps the compiled WAL readers. hatch_build.py uses them again if their source is the same.
    """
    with TemporaryDirectory() as name:
        source = Path(name)
        shutil.copytree(ROOT / "src", source / "src", ignore=shutil.ignore_patterns("__pycache__", _READERS))
        for file in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE"):
            shutil.copy(ROOT / file, source)
        (source / "src/threefold/kernel/version.txt").write_text(version)
        readers = source / "src" / _READERS_FOLDER
        for module in builder.glob(_READERS):
            shutil.move(module, readers)
        run(builder / "bin/python", "hatch_build.py", cwd=source)  # fails if it cannot compile, unlike the wheel
        run(builder / "bin/python", "-m", "hatchling", "build", "--target", "wheel", cwd=source)
        shutil.move(next(readers.glob(_READERS)), builder)
        shutil.unpack_archive(next(source.glob("dist/*.whl")), tree / LIBRARIES, "zip")
    return [tree / LIBRARIES / "threefold", tree / LIBRARIES / "threefold_crm"]


def _add_completions(tree: Path) -> None:
    """Write the scripts that typer generates."""
    for shell, name in _COMPLETIONS.items():
        script = run(tree / "bin/threefold", _THREEFOLD_COMPLETE=f"source_{shell}").lstrip()
        if shell == "zsh":  # it loads the file at the first Tab, which the file then has to answer
            script += "_threefold_completion\n"
        (tree / name).parent.mkdir(parents=True)
        (tree / name).write_text(script)


def _licences(tree: Path) -> Iterator[str]:
    """List each part with its version, its licence, and the files that have the licence's text."""
    yield "The parts of this package. Paths start at the folder that has licenses/.\n"
    yield "The lock files in licenses/ have the checksums of the downloads."
    yield "Python lacks some modules, and its ssl.py has an addition at the end.\n"
    for entry in json.loads(stages.PYTHON_LOCK.read_text()):
        yield f"{entry['name']} {entry['version']}: {entry['license']}"
        texts = (tree / "licenses" / entry["name"]).rglob("*")
        yield from (f"    {path.relative_to(tree)}" for path in sorted(texts) if path.is_file())
    for library in sorted(distributions(path=[str(tree / LIBRARIES)]), key=lambda each: each.name.lower()):
        texts = [path for path in library.files or () if _LICENCE_FILE.match(path.name)]
        name = _licence_name(library)
        if not (name or texts):
            sys.exit(f"error: {library.name} has no licence")
        yield f"{library.name} {library.version}: {name or 'see the text'}"
        yield from (f"    {LIBRARIES}/{path}" for path in texts)
    yield ""


def _licence_name(library: Distribution) -> str:
    """Read the licence from the field of the metadata that the library uses for it; "" if it uses none."""
    metadata = library.metadata
    classes = [each.rpartition(" :: ")[2] for each in metadata.get_all("Classifier", []) if each.startswith("License")]
    return metadata.get("License-Expression") or ", ".join(classes) or metadata.get("License", "").partition("\n")[0]


def _check_binaries(tree: Path) -> None:
    """Stop if a compiled file needs a newer C library than promised, or a library that a machine may lack."""
    files = [*tree.rglob("*.so*"), *tree.rglob("bin/*")]
    shipped = {path.name for path in files}
    for path in filter(_is_binary, files):
        headers = run("objdump", "--private-headers", path, LC_ALL="C")
        libraries = set(re.findall(r"NEEDED +(\S+)", headers)) - shipped
        needs = [name for name in libraries if not _OF_THE_MACHINE.fullmatch(name)]
        needs += [f"glibc 2.{minor}" for minor in re.findall(r"GLIBC_2\.(\d+)", headers) if (2, int(minor)) > GLIBC]
        if needs:
            sys.exit(f"error: {path.relative_to(tree)} needs {', '.join(needs)}")


def _check_system_calls(tree: Path) -> None:
    """Stop if the source names a call or a constant that this Python lacks, because it is built for an old Linux."""
    source = "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))
    for module in _SYSTEM_MODULES:
        used = set(re.findall(rf"\b{module}\.(\w+)", source)) & set(dir(import_module(module)))
        present = run(tree / "bin/python", "-c", f"import {module}; print(*dir({module}))").split()
        if missing := used.difference(present):
            sys.exit(f"error: the module {module} of the package's Python lacks {', '.join(sorted(missing))}")


def _is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"
