"""Builds the packages, and checks their contents without installing them."""

from __future__ import annotations

import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Mapping
from pathlib import Path

from packaging.metadata import Metadata

ROOT = Path(__file__).parents[2]
PIP = (sys.executable, "-m", "pip", "--quiet", "--quiet", "--disable-pip-version-check")
_VERSION_FILE = "threefold/kernel/version.txt"


def run(*command: str | Path, cwd: Path = ROOT, env: Mapping[str, str] | None = None) -> str:
    return subprocess.run(command, cwd=cwd, env=env, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def require(condition: object, fault: str) -> None:
    if not condition:
        sys.exit(f"error: {fault}")


def build(into: Path) -> tuple[Path, Path]:
    """The wheel is built from the sdist, which shows that the sdist is complete."""
    run(sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", into)
    (sdist,) = into.glob("*.tar.gz")
    run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--no-cache-dir", "--wheel-dir", into, sdist)
    (wheel,) = into.glob("*.whl")
    return sdist, wheel


def check_contents(sdist: Path, wheel: Path) -> str:
    """Both have valid metadata and one version, and the wheel has exactly the files of src/. Returns the version."""
    with tarfile.open(sdist) as archive, zipfile.ZipFile(wheel) as zipped:
        version = zipped.read(_VERSION_FILE).decode().strip()
        described = archive.extractfile(f"threefold-{version}/PKG-INFO")
        for text in (described.read() if described else b"", zipped.read(f"threefold-{version}.dist-info/METADATA")):
            require(str(Metadata.from_email(text, validate=True).version) == version, "the versions differ")
        packed = {name for name in zipped.namelist() if ".dist-info/" not in name and not name.endswith(".so")}
    files = (path for path in (ROOT / "src").rglob("*") if path.is_file())
    source = {str(path.relative_to(ROOT / "src")) for path in files if path.suffix not in {".pyc", ".so"}}
    differing = packed ^ (source | {_VERSION_FILE})
    require(not differing, f"the wheel differs from src/ in {', '.join(sorted(differing))}")
    return version
