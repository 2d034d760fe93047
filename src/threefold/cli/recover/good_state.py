"""Looks for the damage of ransomware before a recovery, and lets a person choose the last good state."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import datetime

from threefold.cli.init.prompts import dialogue_of_process
from threefold.cli.recover import damage_view
from threefold.cli.recover.options import RecoverOptions
from threefold.features.undo.log.stored_evidence import last_mass_change, read_log_evidence
from threefold.host.init.after_attack_steps import attacked_until
from threefold.host.init.dialogue import Dialogue
from threefold.kernel.errors import Damaged, NotFound, ThreefoldError
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.output.progress import Progress
from threefold.protect.components import Components
from threefold.protect.files.late_restore.outline import outline_of_large_set
from threefold.recover.attack.log_evidence import Harm
from threefold.recover.attack.proposal import LOOK_BACK, SHOWN_BEFORE, AttackDamage, DatabaseState, Proposal, propose
from threefold.recover.damage.file_damage import FileDamage
from threefold.recover.damage.set_examination import SetExamination, examine_sets, has_open_notice
from threefold.recover.plan.recovery_log import only_store
from threefold.storage.files.content import Outcome
from threefold.storage.files.file_version import microseconds, time_of
from threefold.storage.files.set_stores import SetStores, stored_sets
from threefold.storage.files.single_files import open_with_single_copies


@dataclass(frozen=True, slots=True)
class GoodState:
    """What was chosen. ``to`` and ``file_versions`` are the values of the options with these names."""

    is_attack: bool
    first_damage: datetime | None
    to: str
    file_versions: FileVersions | None


async def find_damage(
    parts: Components, given: RecoverOptions, progress: Progress, *, removals: Sequence[datetime] = ()
) -> AttackDamage | None:
    """Examine the files' journals, and the log if anything points to damage. Returns None for an ordinary recovery.

    What cannot be read is left to the recovery, which reports it, and examines the files again.
    """
    as_of = parts.settings.system.as_of
    sets, mass_change = await asyncio.gather(
        _damaged_sets(parts, given, progress), last_mass_change(parts, only=given.from_store)
    )
    signs = [each for each in (as_of, *(time_of(found.since_us) for found in sets)) if each]
    if signs:
        since = min(signs) - LOOK_BACK
    elif mass_change:
        since = mass_change - SHOWN_BEFORE
    else:
        return None
    log = None
    try:
        log = await read_log_evidence(parts, since, progress, only=given.from_store)
    except ThreefoldError as error:
        progress.note(f"cannot search the log for damage to rows: {error.message}")
    has_harm = log is not None and any(each.harm is not Harm.EDITED for each in log.changes)
    return AttackDamage(sets, log, as_of, removals) if signs or has_harm else None


async def _damaged_sets(parts: Components, given: RecoverOptions, progress: Progress) -> list[FileDamage]:
    """Examine the newest state of each set. A large set that is to follow the application's start needs a reason."""
    if given.no_files:
        return []
    stores = only_store(parts.stores, given.from_store)
    attacked = attacked_until(parts.settings)
    accept = parts.settings.system.accept
    sets = []
    async with AsyncExitStack() as stack:
        try:
            for name in await stored_sets(stores, parts.clock):
                set_stores = SetStores(stores, parts.keyring, parts.clock, name)
                with suppress(Damaged, NotFound):
                    if not (given.files_later and attacked is None and await _is_large_and_quiet(set_stores)):
                        catalogue = await stack.enter_async_context(open_with_single_copies(set_stores))
                        sets.append(SetExamination(catalogue, catalogue.moment_at(None), None, progress, accept))
            await examine_sets(sets, microseconds(attacked) if attacked else None)
        except ThreefoldError as error:
            progress.note(f"the files are examined for damage only after the database: {error.message}")
    return [each.damage for each in sets if each.damage]


async def _is_large_and_quiet(stores: SetStores) -> bool:
    """Decide whether a set's list takes long to read, and its agent has reported no change of many files."""
    outline = await outline_of_large_set(stores)
    if outline is None:
        return False
    outline.close()
    return not has_open_notice(outline.summary)


def choose_good_state(damage: AttackDamage, given: RecoverOptions) -> GoodState:
    """Show the damage and the proposal, and ask what the options leave open. Without a terminal, take the proposal."""
    output = given.output
    is_for_program = given.yes or given.as_json or given.datadir is not None
    dialogue = Dialogue() if is_for_program else dialogue_of_process()
    rule = given.file_versions
    proposal = propose(damage, trusts_unclear=rule is FileVersions.UNCLEAR)
    damage_view.show_damage(damage, proposal, output)

    if rule is None and damage.files(Outcome.UNCLEAR) and not _takes_earlier_versions(dialogue):
        rule = FileVersions.UNCLEAR
        proposal = propose(damage, trusts_unclear=True)
    if given.to is not None:
        return GoodState(proposal.is_attack, proposal.first_damage, given.to, rule)

    damage_view.show_candidates(damage, proposal, output, asks=dialogue.interactive)
    chosen = _choose_candidate(proposal, dialogue)
    is_attack = proposal.is_attack or chosen.before is not None
    first_damage = proposal.first_damage and max(proposal.first_damage, chosen.before or proposal.first_damage)
    return GoodState(is_attack, first_damage, damage_view.to_option(chosen), rule or FileVersions.GOOD)


def _takes_earlier_versions(dialogue: Dialogue) -> bool:
    question = "Take the earlier versions where the content cannot tell? [Y/n]"
    while (answer := dialogue.ask(question).lower()) not in {"", "y", "yes", "n", "no"}:
        pass
    return not answer.startswith("n")


def _choose_candidate(proposal: Proposal, dialogue: Dialogue) -> DatabaseState:
    by_number = {str(number): each for number, each in enumerate(proposal.candidates, 1)}
    if len(by_number) == 1:
        return proposal.proposed
    default = proposal.candidates.index(proposal.proposed) + 1
    while (answer := dialogue.ask(f"Which state of the database? [{default}]") or str(default)) not in by_number:
        dialogue.say(f"Type a number from 1 to {len(by_number)}.")
    return by_number[answer]
