"""Decides whether `threefold up` asks for missing secrets before it starts."""

from __future__ import annotations

import os
import re

from rich.markup import escape

from threefold.cli.up.options import UpOptions
from threefold.cli.up.question import may_ask
from threefold.host.init.from_stores.successor import follows_attack, is_new
from threefold.host.up.up_lock import is_free, up_is_service
from threefold.kernel.parsing import text_file
from threefold.settings.home import Home
from threefold.settings.no_credentials import credential_remedies, credential_warnings, lacks_credentials
from threefold.settings.sections.toml_tables import OFF
from threefold.storage.quorum.store_status import REPLACE_PAGE


def with_missing_secrets(home: Home, given: UpOptions) -> Home:
    """Complete the folder, and return it with its new settings.

    A plain later `up` asks nothing, and tests no lost store: commits may be waiting for it, also on a terminal that no
    person reads.
    """
    if given.stores_only or up_is_service() or not _may_lack_secrets(home):
        _warn_of_stores(home, given)
        return home
    from threefold.cli.init.prompts import TerminalDialogue  # noqa: PLC0415
    from threefold.cli.init.restart import restart_lines  # noqa: PLC0415 - a complete folder does not need these
    from threefold.cli.init.secrets import SecretQuestions  # noqa: PLC0415
    from threefold.host.init.for_database.dialogue import Dialogue  # noqa: PLC0415
    from threefold.host.systemd.folder_services import running_services  # noqa: PLC0415

    is_running = bool(running_services(home.folder)) or not is_free(home.folder)
    is_setup = bool(is_new(home.settings) or given.recover or given.admin or given.service or is_running)
    dialogue = TerminalDialogue() if is_setup and may_ask(given.output) else Dialogue()
    questions = SecretQuestions(home.config, dialogue, given.output)
    questions.for_settings(only_alerts=not is_setup)
    if is_setup:
        questions.for_stores()
    if is_new(home.settings) and not follows_attack(home.settings):  # the old password is a stolen one
        questions.for_role(asks=not given.admin)
    if is_running and (questions.given or questions.stores):
        given.output.warn("\n".join(restart_lines(home.settings)))
    completed = Home.at(given.folder, new_store=given.new_store)
    if len(questions.lost) == 1:  # a replacement needs both other stores
        given.output.note(f"going on without {questions.lost[0]}. To replace it later: {REPLACE_PAGE}")
    else:
        _warn_of_stores(completed, given)
    return completed


def _warn_of_stores(home: Home, given: UpOptions) -> None:
    warnings_of = credential_warnings if given.output.shows_details else credential_remedies
    for warning in warnings_of(home.settings):
        given.output.warn(escape(warning))


def _may_lack_secrets(home: Home) -> bool:
    settings = home.settings
    if is_new(settings) or any(lacks_credentials(settings, store) for store in settings.store):
        return True
    text = text_file.read_text(home.config)
    files = re.findall(r"file:(secrets/[\w.-]+)", text)
    return OFF in text or not all(os.path.lexists(home.folder / file) for file in files)
