"""The standing of the primary in a system's status, and its JSON. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from threefold.kernel.errors import ThreefoldError
from threefold.kernel.output.finding import Finding, Severity
from threefold.kernel.parsing.time_text import iso
from threefold.protect.production.open_fork import OpenFork
from threefold.protect.production.standing import Standing
from threefold.protect.reports.lost_commits import LossCount, amount, period, places


@dataclass(frozen=True, slots=True)
class StandingSeen:
    """The primary's ``standing``, or None if it is unknown.

    A copy and a replaced primary have ``reasons``. ``only_here`` counts the commits that only a replaced one has.
    Production can have an ``open_fork``, which ``fork_hint`` says how to decide; ``knows_fork`` means that the stores
    have answered that question. ``obstacle`` says why the machine of a replaced primary cannot use the stores.
    """

    standing: Standing | None = None
    reasons: tuple[Finding, ...] = ()
    only_here: LossCount | None = None
    open_fork: OpenFork | None = None
    fork_hint: str = ""
    knows_fork: bool = False
    obstacle: ThreefoldError | None = None


def only_here_reason(count: LossCount | None, obstacle: ThreefoldError | None = None) -> Finding:
    """Say which commits exist only on a replaced primary. ``count`` is None if they cannot be counted."""
    hint = "copy what you need to production: rows, for example with pg_dump, and the files of that time"
    if count is None or not (count.transactions or count.exact):
        why = f"without the stores ({obstacle.message})" if obstacle else "from its WAL"
        return Finding(
            "only-here", Severity.CRITICAL, f"commits may exist only here: they cannot be counted {why}", hint
        )
    if not count.transactions:
        return Finding("only-here", Severity.CRITICAL, "the stores have every commit of this primary")
    subject = f"{amount(count)} {'transaction exists' if count.transactions == 1 else 'transactions exist'}"
    text = f"{subject} only here: written {period(count)}, in {places(count)}; this includes any that never returned"
    return Finding("only-here", Severity.CRITICAL, text, hint)


def open_fork_text(fork: OpenFork) -> str:
    """Tell production's administrator of a copy that may be the real production."""
    return (
        f"An unprotected server on host {fork.host} was started from the same disk as this one, at "
        f"{iso(fork.parted_at)} or later. A recovery would ask which of them is production."
    )


def original_reason(fork: OpenFork) -> Finding:
    """Tell the administrator of a copy with an open fork that this may be the real production."""
    text = (
        f"this may be the original: both servers were started from the same disk of {iso(fork.parted_at)}, and the "
        "other one was first. What is saved here since then exists only here"
    )
    return Finding("open-fork", Severity.CRITICAL, text, "if people work here, make it production")


def standing_json(seen: StandingSeen) -> dict[str, Any]:
    """Return the field ``standing`` of `threefold status`."""
    by = seen.standing.by if seen.standing else None
    count = asdict(seen.only_here) if seen.only_here else None
    fork = seen.open_fork
    return {
        "state": seen.standing.role.value if seen.standing else "unknown",
        "replaced_by": by and {"server": by.server, "host": by.host, "at": by.at, "cause": str(by.cause)},
        "only_here": count and {name: count[name] for name in ("transactions", "exact", "first", "last", "tables")},
        "open_fork": fork and {"host": fork.host, "parted_at": fork.parted_at, "seen_at": fork.seen_at},
        "open_fork_known": seen.knows_fork,
    }
