"""Formats the results of `bench/backrest.py` as ratios and tables."""

from __future__ import annotations

from typing import Any

Figures = dict[str, float]

# label, variant, measurement
_SNAPSHOTS = [
    ("pgBackRest, full", "plain", "first"),
    ("pgBackRest, full, aes-256-cbc", "encrypted", "first"),
    ("threefold, first snapshot, to each of three stores", "ours", "first"),
    ("threefold, second, 1 % of the rows changed, adjacent", "ours", "second"),
    ("threefold, third, 1 % of the rows changed, scattered", "scattered", "scattered"),
    ("pgBackRest, incremental, aes-256-cbc, 1 % changed, adjacent", "incremental", "second"),
]
_RECOVERIES = [
    ("pgBackRest", "plain", "healthy"),
    ("pgBackRest, aes-256-cbc", "encrypted", "healthy"),
    ("threefold, three stores", "ours", "healthy"),
    ("threefold, as an isolated copy", "ours", "copy"),
    ("threefold, one store stopped half-way", "ours", "stopped"),
]


def ratios(found: dict[str, Any]) -> dict[str, float]:
    """Ratios to pgBackRest: higher is better. Second snapshot and stopped store: lower is better."""
    ours = found["ours"]
    answer: dict[str, float] = {}
    for name in sorted(found.keys() & {"plain", "encrypted"}):
        theirs = found[name]
        answer[f"snapshot_against_pgbackrest_{name}"] = _speed(ours, "first") / _speed(theirs, "first")
        answer[f"recovery_against_pgbackrest_{name}"] = theirs["healthy_s"] / ours["healthy_s"]
        answer[f"isolated_copy_against_pgbackrest_{name}"] = theirs["healthy_s"] / ours["copy_s"]
    if "second_s" not in ours:
        return answer
    answer["second_snapshot_bytes_percent"] = 100 * ours["second_stored_mb"] / ours["first_stored_mb"]
    answer["second_snapshot_time_percent"] = 100 * ours["second_s"] / ours["first_s"]
    answer["recovery_with_one_store_stopped"] = ours["stopped_s"] / ours["healthy_s"]
    return answer


def _speed(figures: Figures, name: str) -> float:
    return figures[f"{name}_mb"] / figures[f"{name}_s"]


def show(found: dict[str, Any]) -> None:
    ours, cores = found["ours"], found["cores"]
    usage = f"processor time, s: command / stores / PostgreSQL / protect | their sum / {cores} cores | peak MB |"
    print(
        f"\n{ours['first_mb']:.0f} MB database, PostgreSQL {found['postgresql']}, {found['peer']}"
        f" with one repository on a storage server, over TLS; median of {found['rounds']} rounds\n\n"
        f"| | seconds | MB/s | MB stored | {usage}\n|---|--:|--:|--:|--:|--:|--:|"
    )
    for words, figures, name in _measured(found, _SNAPSHOTS):
        print(
            f"| {words} | {figures[f'{name}_s']:.1f} | {_speed(figures, name):.0f} | "
            f"{figures[f'{name}_stored_mb']:.1f} | {_usage(figures, name, cores)} |"
        )
    if ours["first_missing"]:
        print(f"\nThe slowest store did not receive {ours['first_missing']:.0f} packs; repair copies them later.")
    print(
        f"\n| recovery, until writes are accepted | seconds | of these, restoring files | {usage}\n"
        "|---|--:|--:|--:|--:|--:|"
    )
    for words, figures, name in _measured(found, _RECOVERIES):
        seconds, files = figures[f"{name}_s"], figures[f"{name}_files_s"]
        print(f"| {words} | {seconds:.1f} | {files:.1f} | {_usage(figures, name, cores)} |")


def _measured(found: dict[str, Any], rows: list[tuple[str, str, str]]) -> list[tuple[str, Figures, str]]:
    return [(words, found[variant], name) for words, variant, name in rows if f"{name}_s" in found.get(variant, ())]


def _usage(figures: Figures, name: str, cores: int) -> str:
    """Three cells: processor time by process, the shortest time in which the cores can do that work, and memory."""
    parts = [figures[f"{name}{process}_cpu_s"] for process in ("", "_stores", "_postgres", "_protect")]
    peak = f"{figures[f'{name}_peak_mb']:.0f}" if f"{name}_peak_mb" in figures else ""
    return f"{' / '.join(f'{seconds:.1f}' for seconds in parts)} | {sum(parts) / cores:.1f} | {peak}"
