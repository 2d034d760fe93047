"""Runs Spin on a model: python -m tests.system.model.search NAME

For the name of a case, the command prints the result of the search. For the name of a broken variant, or if a case
fails, it prints a counterexample.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.system.model.cases import CASES, SUCCESSION_CASES, SUCCESSION_VARIANTS, VARIANTS, Bounds, SuccessionBounds

_CASES = CASES | SUCCESSION_CASES
_VARIANTS = VARIANTS | SUCCESSION_VARIANTS
_GUARANTEES = "|".join(sorted({each.guarantee for each in _VARIANTS.values()}))
_MAX_DEPTH = 100_000
_TIMEOUT_S = 1500


class IncompleteSearchError(Exception):
    """The search found no violation, but did not visit every state."""


@dataclass(frozen=True)
class Result:
    """What a search found. ``violated`` is the name of a guarantee, or empty if all states satisfy all of them."""

    violated: str
    states: int
    witnesses: frozenset[str]
    counterexample: str = ""


def tools_missing() -> bool:
    return not (shutil.which("spin") and shutil.which("gcc"))  # spin calls gcc as its preprocessor


def search(
    folder: Path,
    bounds: Bounds | SuccessionBounds,
    variant: str = "",
    *,
    trace: bool = False,
    optimise: bool = True,
    memory_mb: int = 2500,
    depth: int = _MAX_DEPTH,
) -> Result:
    """Search the model's states until the first violation, with ``folder`` for the generated files.

    With a ``variant``, only the guarantee that it must break is checked. With ``trace``, the search runs without the
    reductions of instruments.pml, and the result has the counterexample. A small search is faster without
    ``optimise``, because it spends its time in the compiler. Raises IncompleteSearchError.
    """
    defines = [f"-D{name.upper()}={int(value)}" for name, value in asdict(bounds).items()]
    defines.append(f"-DBROKEN={variant.upper().replace('-', '_') or 0}")
    if variant:
        defines.append(f"-DONLY={_VARIANTS[variant].guarantee}")
    if trace:
        defines.append("-DTRACE")
    for source in Path(__file__).parent.glob("*.pml"):
        shutil.copy(source, folder)
    _run(folder, "spin", *defines, "-a", bounds.model)
    # Spin's partial-order reduction is off, because every step uses the stores.
    optimisation = "-O1" if optimise else "-O0"
    _run(folder, "gcc", optimisation, "-w", "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={memory_mb}", "-o", "pan", "pan.c")
    # -E: a process may wait for ever. -n: no list of unreached statements.
    result = _parse(_run(folder, "./pan", "-E", "-n", f"-m{depth}"))
    if trace and result.violated:
        printed = _run(folder, "spin", *defines, "-T", "-B", "-t", bounds.model, check=False)
        steps = [line for line in printed.splitlines() if line.startswith(("leader ", "the ", "store "))]
        return Result(result.violated, result.states, result.witnesses, "\n".join(steps))
    return result


def _parse(report: str) -> Result:
    """Read the report of Spin's verifier, which exits with 0 also after a violation or a truncated search."""
    violation = re.search(rf"assertion violated ({_GUARANTEES}) ", report)
    states = re.search(r"(\S+) states, stored", report)
    truncated = re.search(r"too small|not completed|out of memory|MEMLIM bound", report)
    exhaustive = "Full statespace search" in report and "errors: 0" in report and not truncated
    if states is None or not (violation or exhaustive):
        raise IncompleteSearchError(report)
    witnesses = frozenset(re.findall(r"^reached: (.+)$", report, re.MULTILINE))
    return Result(violation[1] if violation else "", int(float(states[1])), witnesses)


def _run(folder: Path, *command: str, check: bool = True) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False)
    if check and done.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", choices=[*_CASES, *_VARIANTS])
    name = parser.parse_args().name
    if tools_missing():
        parser.error("needs spin and a C compiler")
    variant = name if name in _VARIANTS else ""
    bounds = _VARIANTS[name].bounds if variant else _CASES[name].bounds
    with tempfile.TemporaryDirectory() as folder:
        result = search(Path(folder), bounds, variant, trace=bool(variant), optimise=not variant, memory_mb=6000)
        if result.violated and not variant:
            sys.stdout.write(f"violated: {result.violated}; searching again without the reductions\n")
            result = search(Path(folder), bounds, trace=True, memory_mb=6000)
    if result.violated:
        sys.stdout.write(f"{result.counterexample}\nviolated: {result.violated}\n")
        return 1
    sys.stdout.writelines(f"reached: {witness}\n" for witness in sorted(result.witnesses))
    sys.stdout.write(f"no violation in {result.states:,} states\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
