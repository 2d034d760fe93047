"""`threefold recover`: chooses between all steps from a recovery file (all_steps.py), and the one with settings."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

from threefold.cli.recover.arguments import order_of
from threefold.cli.recover.brief import brief
from threefold.cli.recover.good_state import choose_good_state, find_damage
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.recover.recovery_terminal import RecoveryTerminal
from threefold.cli.shared.common import execute
from threefold.cli.shared.hidden_objects import watching_for_an_attack
from threefold.cli.shared.options import CONFIG
from threefold.host.recovering.machine_plan import WholeRecovery
from threefold.host.recovering.recovery_order import RecoveryOrder
from threefold.host.recovering.recovery_steps import take_recovery_steps
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, Damaged
from threefold.kernel.file_versions import FileVersions
from threefold.kernel.installation import in_image, systemd_runs
from threefold.kernel.output.remedy import FreeText
from threefold.protect.components import Components
from threefold.recover.files.files_request import pending_files
from threefold.recover.folder.lasting_place import temporary_parent

_FOLDER: Final = "dr"  # as on the sheet, and in the manual
_OF_THE_WHOLE: Final = ("folder", "store", "yes", "dry_run", "take_over", "attack")
_OF_THE_STEP: Final = ("datadir", "only", "isolated", "for_other_machine")


def recover(given: RecoverOptions) -> None:
    file = given.recovery_file or _file_here(given)
    if file is None and not _continues(given):
        if option := _first_given(given, _OF_THE_WHOLE):
            raise BadInput(
                f"{option} needs a recovery file", hint="name it: threefold recover FILE; or omit the option"
            )
        removals: list[datetime] = []
        step = partial(recover_step, given, removals)
        execute(watching_for_an_attack(step, given, may_refuse=True, removals=removals), given.output)
        return
    by_steps = f"threefold init DIR --recovery-file {shlex.quote(str(file or 'FILE'))}"
    if option := _first_given(given, _OF_THE_STEP):
        raise BadInput(f"cannot use {option} with a recovery file", hint=f"first get the settings alone: {by_steps}")
    if in_image():
        raise BadInput("a container cannot take all steps of a recovery", hint=f"take them one by one: {by_steps}")
    from threefold.cli.recover.all_steps import recover_whole  # noqa: PLC0415 - a slow import

    recover_whole(given, file, _folder(given))


async def recover_step(given: RecoverOptions, removals: Sequence[datetime] = ()) -> None:
    """Recover the database and its files, or only the files if an earlier run has completed the database.

    Unless the options name a state, it first looks for damage. ``removals`` are the times of those in the stores.
    """
    order = order_of(given)
    pending = pending_files(order.folder)
    if given.to is None and pending and (pending.versions or pending.target == given.target_text) and not given.reuse:
        given.to = pending.target  # an earlier run has chosen the state
        order = order_of(given)
    if given.to is not None or given.snapshot or given.history or given.file_versions is FileVersions.STORED:
        await _take_steps(order, given.open("recover"), given)
        return
    async with given.open("recover") as parts:
        with given.output.progress() as display, brief(display, given.output) as progress:
            damage = await find_damage(parts, given, progress, removals=removals)
        if damage:
            state = choose_good_state(damage, given)
            given.to = state.to
            given.file_versions = state.file_versions
            order = order_of(given)
        await _take_steps(order, nullcontext(parts), given)


async def _take_steps(
    order: RecoveryOrder, opening: AbstractAsyncContextManager[Components], given: RecoverOptions
) -> None:
    terminal = RecoveryTerminal(order, given.output)
    try:
        await take_recovery_steps(order, opening, terminal)
    except Damaged as error:
        if error.option == "--to" and given.production:  # otherwise the proposed command gives a copy
            error.hint = FreeText(f"{error.hint} --production")
        raise
    if not order.for_patroni:  # Patroni discards the folder of a method that fails
        terminal.verdict.raise_known_loss()


def _first_given(given: RecoverOptions, names: tuple[str, ...]) -> str:
    """Return the first of these options that the user has given, or ""."""
    return next((f"--{name.replace('_', '-')}" for name in names if getattr(given, name)), "")


def _file_here(given: RecoverOptions) -> Path | None:
    """Find the recovery file in the current folder, unless there are settings to use. Raises BadInput for several."""
    record = WholeRecovery.of(given.config.parent)
    has_no_settings = given.config == CONFIG and not os.path.lexists(CONFIG)
    is_the_step = given.into or given.start or given.production or _first_given(given, _OF_THE_STEP)
    if is_the_step or not (has_no_settings or (record and record.into is None)):
        return None
    files = sorted(Path().glob(f"*{local_files.RECOVERY_SUFFIX}"))
    if len(files) > 1:
        raise BadInput(
            f"this folder has {len(files)} recovery files",
            hint=f"name one, such as: threefold recover {shlex.quote(str(files[0]))}",
        )
    return files[0] if files else None


def _continues(given: RecoverOptions) -> bool:
    """Decide whether the command repeats the whole recovery that has made the folder of its settings."""
    record = WholeRecovery.of(given.folder or given.config.parent)
    if record is None or given.start or given.production or _first_given(given, _OF_THE_STEP):
        return False
    return given.into is None or given.into.absolute() == record.into


def _folder(given: RecoverOptions) -> Path:
    """Choose the folder of the settings. Services need one that a reboot does not empty."""
    if given.folder:
        return given.folder.resolve()
    if WholeRecovery.of(given.config.parent):
        return given.config.parent.resolve()
    if systemd_runs() and temporary_parent(Path.cwd()):
        return Path(f"~{os.environ.get('SUDO_USER', '')}", _FOLDER).expanduser()
    return Path(_FOLDER).resolve()
