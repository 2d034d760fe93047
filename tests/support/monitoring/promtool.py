"""Evaluates a query and the shipped rules over given series with `promtool test rules`."""

from __future__ import annotations

import subprocess
from importlib.resources import files
from pathlib import Path

import yaml

_STATES = {"p": "protected", "d": "degraded", "U": "unprotected", "?": "unknown"}


def states(instance: str, history: str) -> dict[str, str]:
    """The series of one process. ``history``: a key of `_STATES` for each scrape, or "_" if the process is dead."""

    def values(letters: str) -> str:
        return " ".join("stale" if each == "_" else str(int(each in letters)) for each in history)

    labels = f'system="crm", instance="{instance}"'
    series = {f'threefold_protection_state{{{labels}, state="{name}"}}': values(key) for key, name in _STATES.items()}
    return series | {f"threefold_protected{{{labels}}}": values("pd")}


def check_query(
    folder: Path, series: dict[str, str], step_s: int, query: str, step: int, expected: dict[str, float]
) -> None:
    """``expected``: the values of the query at this step, by their labels."""
    samples = [{"labels": labels, "value": value} for labels, value in expected.items()]
    test = {
        "interval": f"{step_s}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": f"{step * step_s}s", "exp_samples": samples}],
    }
    rules = str(files("threefold.health.monitor") / "rules.yml")
    file = folder / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [rules], "evaluation_interval": f"{step_s}s", "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
