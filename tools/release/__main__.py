"""``python -m tools.release FOLDER``: the packages reach the folder only if all checks pass."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.release.installation import Installation
from tools.release.packages import build, check_contents


def release(into: Path) -> None:
    with TemporaryDirectory(prefix="threefold-release-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        print("building the sdist, and the wheel from it", flush=True)
        sdist, wheel = build(folder / "packages")
        version = check_contents(sdist, wheel)
        print(f"checking {version} in a new environment", flush=True)
        installation = Installation(folder)
        installation.install(wheel)
        installation.check_program(version)
        installation.check_crm()
        installation.check_readers()
        into.mkdir(parents=True, exist_ok=True)
        for package in (sdist, wheel):
            print(shutil.copy(package, into))


if __name__ == "__main__":
    release(Path(sys.argv[1]))
