"""A build hook that writes the version into the package, and compiles the WAL readers with mypyc.

If they cannot be compiled, the package uses the same source as Python. `make compile` runs this file to rebuild the
module after a change of its source.
"""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_SOURCES = Path(__file__).resolve().parent / "src"
_PACKAGE = _SOURCES / "threefold" / "postgres" / "wal"


def compile_readers() -> Path | None:
    """Put the compiled module into the package, and remove those of other source. None: it cannot be compiled."""
    readers = runpy.run_path(str(_PACKAGE / "compiled_source.py"))
    name = readers["module_name"]()
    for old in _PACKAGE.glob(f"{readers['PREFIX']}*"):
        if not old.name.startswith(name):
            old.unlink()
    module = _PACKAGE / f"{name}{sysconfig.get_config_var('EXT_SUFFIX')}"
    if module.exists():
        return module
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, f"{name}.py").write_text(readers["source"](), encoding="utf-8")
        # A build has none of the package's libraries. The readers use them only through modules that stay Python.
        command = [sys.executable, "-m", "mypyc", "--ignore-missing-imports", f"{name}.py"]
        environment = {**os.environ, "MYPYPATH": str(_SOURCES), "MYPYC_DEBUG_LEVEL": "0"}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, errors="replace", check=False)
        if done.returncode != 0:
            sys.stderr.write(f"{done.stdout}{done.stderr}warning: cannot compile the WAL readers; they run as Python\n")
            return None
        partial = module.with_suffix(".partial")
        shutil.copy(Path(folder, module.name), partial)
        return partial.replace(module)


class BuildHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """``version``: hatchling's word for the kind of build."""
        self._folder = tempfile.TemporaryDirectory()
        is_wheel = self.target_name == "wheel"
        module = compile_readers() if is_wheel else None
        if version == "editable":
            return
        written = Path(self._folder.name, "version.txt")
        written.write_text(f"{self.metadata.version}\n", encoding="ascii")
        build_data["force_include"][str(written)] = f"{'' if is_wheel else 'src/'}threefold/kernel/version.txt"
        if module is not None:
            build_data["force_include"][str(module)] = module.relative_to(_SOURCES).as_posix()
            build_data |= {"pure_python": False, "infer_tag": True}

    def finalize(self, *_arguments: object) -> None:
        self._folder.cleanup()


if __name__ == "__main__":
    sys.exit(compile_readers() is None)
