"""Says what ransomware has damaged, which states can be recovered, and what a recovery has done about it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Final

from rich.console import RenderableType
from rich.markup import escape

from threefold.cli.shared import terminal_format
from threefold.cli.shared.output import Output
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.words import plural, shown_path
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.recover.attack.proposal import AttackDamage, DatabaseState, MinuteCounts, Proposal, periods, target_of
from threefold.recover.damage.file_damage import ChangedFile
from threefold.recover.files.files_request import RecoveredSet
from threefold.storage.files.content import Outcome
from threefold.storage.files.file_version import shown, time_of

_MAX_NAMED: Final = 3
_UNSEEN: Final = "The log cannot show a few changed rows, or a planted account."


def show_damage(damage: AttackDamage, proposal: Proposal, output: Output) -> None:
    """Print what is damaged, with a table of the minutes around it."""
    minutes = periods(damage, proposal)
    if output.as_json:
        facts = {
            "first_damage": proposal.first_damage,
            "damaged_files": len(damage.files(Outcome.DAMAGED)),
            "unclear_files": len(damage.files(Outcome.UNCLEAR)),
            "minutes": [each._asdict() for each in minutes],
            "states": [_facts(each, proposal) for each in proposal.candidates],
        }
        output.line("damage", facts)
        return
    lines: list[RenderableType] = ["", *map(escape, _findings(damage))]
    if minutes:
        lines.append(_table(minutes, has_log=damage.log is not None))
    if damage.sets or minutes:
        output.report({}, *lines)


def show_candidates(damage: AttackDamage, proposal: Proposal, output: Output, *, asks: bool) -> None:
    """List the states of the database. If no question follows, each has the options that recover it."""
    if output.as_json:
        return
    if len(proposal.candidates) == 1:
        if damage.log:
            only = f"The database comes back with {_all_saves(damage)}. {_rows(proposal.proposed)}"
            output.report({}, escape(only), _UNSEEN, "")
        return
    lines = ["The database can come back in these states:"]
    for number, each in enumerate(proposal.candidates, 1):
        text = escape(f"{number}. {_words(each, damage)}")
        lines.append(f"  [bold]{text} (proposed)[/]" if each is proposal.proposed else f"  {text}")
        if not asks and each is not proposal.proposed:
            lines.append(f"     for that, add:  --to {to_option(each)} --file-versions good")
    if damage.sets:
        lines.append("In each state, the files come back in their last good versions.")
    output.report({}, *lines, _UNSEEN, "")


def to_option(candidate: DatabaseState) -> str:
    """Return the value of --to that recovers this state."""
    target = target_of(candidate)
    return f"{target.astimezone(UTC):%Y-%m-%dT%H:%M:%S.%f}Z" if target else "latest"


def _facts(candidate: DatabaseState, proposal: Proposal) -> dict[str, object]:
    return {
        "to": to_option(candidate),
        "proposed": candidate is proposal.proposed,
        "saves_left_out": candidate.left_out,
        "before_change": candidate.rows and candidate.rows.text,
        "includes_change": candidate.harmed and candidate.harmed.text,
    }


def _findings(damage: AttackDamage) -> Iterator[str]:
    """Yield a sentence for the damaged files of each set, and one for the unclear ones."""
    for each in damage.sets:
        if damaged := each.with_outcome(Outcome.DAMAGED):
            yield (
                f"Ransomware has probably encrypted {plural(len(damaged), 'file')} of {each.name}, from "
                f"{_second(time_of(damaged[0].at_us))} on: the content has lost its type, or has become random."
            )
    for each in damage.sets:
        if unclear := each.with_outcome(Outcome.UNCLEAR):
            how = "rewritten" if all(file.later for file in unclear) else "rewritten or deleted"
            yield (
                f"For {plural(len(unclear), 'file')} of {each.name}, {how} from {_second(time_of(unclear[0].at_us))} "
                f"on, the content cannot tell whether that was ransomware: {_names(unclear)}."
            )


def _names(files: Sequence[ChangedFile]) -> str:
    names = ", ".join(shown(each.before.path) for each in files[:_MAX_NAMED])
    return names + (f" and {len(files) - _MAX_NAMED:,} more" if len(files) > _MAX_NAMED else "")


def _table(minutes: Sequence[MinuteCounts], *, has_log: bool) -> RenderableType:
    table = terminal_format.table("minute (UTC)", "saves", "mass changes", "files rewritten", "store removals")
    for column in table.columns[1:]:
        column.justify = "right"
    day = None
    for each in minutes:
        first, last = each.first.astimezone(UTC), each.last.astimezone(UTC)
        label = f"{first:%H:%M}" if first.date() == day else f"{first:%m-%d %H:%M}"
        if last != first:
            label += f" to {last:%H:%M}" if last.date() == first.date() else f" to {last:%m-%d %H:%M}"
        day = last.date()
        of_log = (_count(each.saves), _count(each.mass_changes)) if has_log else ("unknown", "unknown")
        table.add_row(label, *of_log, _count(each.files), _count(each.removals))
    return table


def _count(events: int) -> str:
    return f"{events:,}" if events else "-"


def _words(candidate: DatabaseState, damage: AttackDamage) -> str:
    """Describe a state: which change it precedes, what it leaves out, and which damage it includes."""
    if candidate.before is None:
        return f"With {_all_saves(damage)}. {_rows(candidate)}"
    change = candidate.rows.text if candidate.rows else "the first rewritten file"
    words = f"Before {_second(candidate.before)} ({change}). It leaves out {plural(candidate.left_out, 'save')}."
    return f"{words} {_rows(candidate)}" if candidate.harmed else words


def _all_saves(damage: AttackDamage) -> str:
    return f"all saves until {_second(damage.stores_until)}" if damage.stores_until else "all saves"


def _rows(candidate: DatabaseState) -> str:
    return (
        f"It includes this change: {candidate.harmed.text}." if candidate.harmed else "The log shows no damage to rows."
    )


def set_damage_lines(found: RecoveredSet) -> list[str]:
    """Say which versions the damaged files of a recovered set have, and where the others are."""
    good = found.good
    if good is None or not (good.damaged.count or good.unclear.count):
        return []
    damaged, unclear = plural(good.damaged.count, "file"), plural(good.unclear.count, "file")
    lines = []
    if good.damaged.count:
        state = "still encrypted here" if good.rule is FileVersions.STORED else "back in the last good version"
        lines.append(f"{state}: {damaged} ({good.damaged.names()})")
    if good.unclear.count:
        state = "in the earlier version" if good.rule is FileVersions.GOOD else "in the later version"
        lines.append(f"{state}, although the content cannot tell: {unclear} ({good.unclear.names()})")
    if good.rule is FileVersions.STORED:
        return [f"  [yellow]{escape(each)}[/]" for each in lines]
    if good.newer.count:
        newer = plural(good.newer.count, "file")
        lines.append(f"written after the first of them, and included: {newer} ({good.newer.names()})")
    if found.unclear_in:
        lines.append(f"the later versions of the unclear files are in {shown_path(str(found.unclear_in))}")
    at = iso_milliseconds(time_of(good.until_us + 1000))
    lines.append(f"for all later versions:  threefold files restore {found.name} --at {at} --into DIR")
    return [f"  {escape(each)}" for each in lines]


def _second(at: datetime) -> str:
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
