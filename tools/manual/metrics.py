"""Generates the reference of the metrics from their definitions, and that of the alert rules from rules.yml."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from importlib.resources import files
from pathlib import Path
from typing import Final

from tools.manual.tables import table

from threefold.kernel.output.metrics import Metric

_SOURCE: Final = Path(__file__).parents[2] / "src"
_RULE: Final = re.compile(r"- alert: (\w+).*?for: (\w+).*?severity: (\w+).*?summary: '([^\n]*)'", re.DOTALL)
_LABEL: Final = re.compile(r"\{\{ \$labels\.(\w+) \}\}")


def defined_metrics() -> list[Metric]:
    """Return the metrics that the modules define as constants, sorted by name."""
    found = {metric for module in _defining_modules() for metric in _metrics_in(vars(import_module(module)))}
    return sorted(found, key=lambda each: each.name)


def _defining_modules() -> Iterator[str]:
    for path in _SOURCE.rglob("*.py"):
        if re.search(r"(?<![\w.])Metric\(", path.read_text()):
            yield ".".join(path.relative_to(_SOURCE).with_suffix("").parts)


def _metrics_in(names: dict[str, object]) -> Iterator[Metric]:
    for value in names.values():
        candidates = value.values() if isinstance(value, dict) else [value]
        yield from (each for each in candidates if isinstance(each, Metric))


def metrics() -> str:
    """Describe each metric with the help text that /metrics has too."""
    return table(("metric", "type", "value"), [(f"`{each.name}`", each.kind, each.help) for each in defined_metrics()])


def alert_rules() -> str:
    """Describe each alert rule with its summary, in which a label is written as its name in capitals."""
    rules = files("threefold.health.monitor").joinpath("rules.yml").read_text()
    rows = []
    for name, after, severity, summary in _RULE.findall(rules):
        text = _LABEL.sub(lambda label: label[1].upper(), summary).removeprefix("SYSTEM: ")
        rows.append((f"`{name}`", after, severity, text))
    return table(("alert", "after", "severity", "summary"), rows)
