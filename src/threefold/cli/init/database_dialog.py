"""`threefold init --database`: asks, creates the folder, and says what it covers and what it does not."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from psycopg.conninfo import conninfo_to_dict
from rich.markup import escape

from threefold.cli.init.options import InitOptions
from threefold.cli.init.prompts import dialogue_of_process, wrapped
from threefold.cli.init.receiver_check import tried_choices
from threefold.cli.init.store_report import (
    attack_warnings,
    correction_steps,
    outlook_lines,
    provider_lines,
    store_facts,
    store_warnings,
    verdict,
)
from threefold.cli.shared.common import execute
from threefold.cli.shared.keep_safe import keeping_lines, recovery_file_for
from threefold.features.cost.stores_outlook import outlook_of
from threefold.health.requirements.applications import after_row_text
from threefold.health.requirements.cluster_rules import one_address
from threefold.host.init.create import checked_passphrase, refuse_unless_new, store_ports
from threefold.host.init.for_database.database_login import DatabaseLogin, login_of
from threefold.host.init.for_database.file_choice import ApplicationPath, FileChoice, name_from
from threefold.host.init.for_database.new_folder import Choices, creating_folder
from threefold.host.init.for_database.store_choice import DiskStoreChoice, RemoteStoreChoice, stores_of
from threefold.host.init.for_database.store_trial import Trial, run_trial
from threefold.host.init.settings_change import store_secret
from threefold.host.init.unattended_choices import Unattended, completed
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.installation import in_image, systemd_runs
from threefold.kernel.output.words import together
from threefold.postgres import hosts
from threefold.protect.applications.known_applications import Application, presets
from threefold.protect.primary.cluster_manager import Tool
from threefold.protect.primary.manager_advice import HOOK
from threefold.protect.reports.store_memory import remember, survival_of
from threefold.protect.reports.survival import with_answers
from threefold.recover.sheet.machine_steps import IN_COMPOSE_HOWTO, compose_up
from threefold.recover.sheet.recovery_sheet import facts_of_primary, write_sheet
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.home import REPLICATION_USER, SUPERUSER
from threefold.settings.sections.sections import Settings, load

_EVIDENCE: Final = {"run": "the preset is tested with it", "read": "the preset was read from its source, not run"}
_SYSTEM_EXISTS: Final = (
    "Next:  the stores already hold a system. [bold]Keep its passphrase and its sheet.[/]",
    "       Delete this new folder, whose key does not open it, and repeat `init`:",
    "       with --from-stores instead of --database, to bring that system back,",
    "       or with another --name, for a second system.",
)


def init_database(given: InitOptions, database: str, own_passphrase: str | None, unattended: Unattended) -> None:
    passphrase = checked_passphrase(own_passphrase)
    refuse_unless_new(given.folder)
    check_names(given)
    folder, ports = given.folder.resolve(), store_ports(given.port)
    dialogue = dialogue_of_process()
    login = login_of(database, given.role or REPLICATION_USER, dialogue)
    applications = _applications(login, given.application)
    stores = stores_of(given.store or [], folder, dialogue)
    store_folders = [each.folder for each in stores if isinstance(each, DiskStoreChoice) and each.folder]
    parts = FileChoice(login, [folder, *store_folders], dialogue).choose(applications, given.files or [])
    unattended = completed(unattended, dialogue, may_limit=login.manager is None)  # a cluster has its own fail-over
    choices = Choices(given.name or name_from(login.database, "database"), login, stores, ports, parts, unattended)
    with creating_folder(folder, choices, passphrase) as draft:
        dialogue.say("Testing the stores ...")
        trial = execute(run_trial(draft, login.reader, SystemClock()), given.output)
        outlook = outlook_of(draft, trial)
    settings = load(folder / local_files.SETTINGS)
    tried, on_fault = tried_choices(folder / local_files.SETTINGS, unattended, given.output)
    server = asyncio.run(facts_of_primary(login.reader)) if login.reader else None
    if server and server.superuser != SUPERUSER:
        store_secret(folder / local_files.SETTINGS, local_files.SUPERUSER, server.superuser)
    kept = with_answers((), trial.keeping)
    remember(settings, keeping=kept, download_rate=trial.download_rate)
    sheet = write_sheet(settings, server or ServerFacts(), SystemClock().now())
    file = recovery_file_for(settings, folder / local_files.SETTINGS, given.output)

    made = [str(folder), *(f"the contents of {each}" for each in store_folders)]
    warnings = [*_warnings(choices), *store_warnings(settings, trial, outlook, made)]
    survival = survival_of(settings, kept)
    warnings += attack_warnings(settings, survival, trial)
    facts = (
        _facts(choices, applications, folder) | {"warnings": warnings, "sheet": sheet, "recovery_file": file} | tried
    )
    facts |= store_facts(trial, outlook) | {"attack": survival and survival.record()}
    state = f"is written, but {together(trial.failed)} cannot be used yet" if trial.failed else "is ready"
    summary = [*_summary(choices, applications), *_store_lines(choices, folder, trial), *outlook_lines(trial, outlook)]
    summary += provider_lines(settings, outlook)
    summary += [("attack", survival.text)] if survival and survival.survives else []
    human = [f"[bold]{escape(str(folder))}[/] {state}. Nothing is protected until `threefold up` runs.", ""]
    human += [escape(wrapped(text, label)) for label, text in summary]
    human += [*on_fault, "", *(f"[yellow]{escape(wrapped(each, '! ', 2))}[/]\n" for each in warnings)]
    if own_passphrase is None:
        facts["passphrase"] = passphrase
        human += [f"Recovery passphrase:  [bold]{passphrase}[/]", "", "It is shown only once."]
    steps = [
        *map(escape, correction_steps(settings, trial)),
        *_next_step(given.folder, settings, server or ServerFacts()),
    ]
    human += [
        "Keep the passphrase [bold]away from this machine[/].",
        "",
        *keeping_lines(settings, file, sheet),
        *([] if server else ["Print the sheet after the first `up`, which adds the version of PostgreSQL."]),
        "",
        *(_SYSTEM_EXISTS if trial.has_system else steps),
    ]
    if login.manager is not None and not trial.has_system:
        human += [f"       --admin only creates the role. `up` shows what to set in {login.manager.tool}."]
    given.output.report(facts, *human)


def _next_step(folder: Path, settings: Settings, server: ServerFacts) -> list[str]:
    up = f"threefold up {escape(shlex.quote(str(folder)))} --admin {escape(shlex.quote(server.superuser))}"
    if in_image():
        return [
            f"Next:  start the container that runs `{up}`.",
            f"       {IN_COMPOSE_HOWTO}:",
            f"       {compose_up(settings)}",
        ]
    up += " --service" if systemd_runs() else ""
    return [f"Next:  {up}", "       Without --admin, it only shows what PostgreSQL needs."]


def check_names(given: InitOptions) -> None:
    """Check --name and --application. Raises BadInput."""
    if given.name is not None and not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", given.name):
        raise BadInput(f"invalid --name: {given.name!r}", hint="use lower-case letters, digits and hyphens")
    if given.application is not None and given.application.lower() not in presets():
        hint = f"choose one of {', '.join(presets())}; for another application, name its folders with --files"
        raise BadInput(f"there is no preset {given.application!r}", hint=hint)


def _applications(login: DatabaseLogin, named: str | None) -> Sequence[Application]:
    found = login.recognised.applications
    if named is None:
        return found
    preset = presets()[named.lower()]
    return [each for each in found if each.preset == preset] or [Application(preset, login.database)]


def _summary(choices: Choices, applications: Sequence[Application]) -> Iterator[tuple[str, str]]:
    login = choices.login
    yield "database", login.dsn
    if login.reader is not None and conninfo_to_dict(login.reader).get("user") != login.role:
        yield "", "This role is for Threefold. The given login is not stored."
    if login.manager is not None:
        yield "cluster", f"the {login.manager}"
    for each in applications:
        yield "application", f"{each.preset.name} in {each.database}; {_EVIDENCE[each.preset.evidence]}"
    if not applications:
        yield "application", "not recognised"
    for part in choices.parts:
        if part.path is not None:
            yield "files", f"{part.name}: {part.path}"
            yield from [("", "for every database, also later ones")] if part.every_database else []
            yield from [("", part.finding)] if part.finding and not part.doubtful else []
            yield from (("", each) for each in part.followed)
            yield from [("", f"{limit}.")] if (limit := _limit(part)) else []
    yield "keeps", "any moment of a week; 4 weekly and 12 monthly copies"


def _store_lines(choices: Choices, folder: Path, trial: Trial) -> Iterator[tuple[str, str]]:
    for store, (name, tested) in zip(choices.stores, trial.stores.items(), strict=True):
        yield f"store {name}", _address(store, folder)
        if not tested.problem:  # a warning has the problem
            yield "", f"{name} {verdict(tested)}"


def _address(chosen: RemoteStoreChoice | DiskStoreChoice, folder: Path) -> str:
    if isinstance(chosen, DiskStoreChoice):
        return str(chosen.folder or folder / local_files.STORAGE / chosen.name)
    store = chosen.store
    address = " at ".join(filter(None, (store.url, store.endpoint or store.region)))
    return address if store.secret else f"{address}, with this machine's identity"


def _limit(part: ApplicationPath) -> str:
    """What no setting changes about these files; "" if there is nothing."""
    application, preset = part.application, part.preset
    return after_row_text(application, preset) if application and preset and preset.after_row else ""


def _warnings(choices: Choices) -> Iterator[str]:
    if choices.login.warning:
        yield choices.login.warning
    yield from _cluster_warnings(choices.login)
    for part in choices.parts:
        if part.is_missing and part.preset is not None:
            yield (
                f"Not protected: {part.title}. Find {part.preset.where}, and enter its path in the table "
                f'"{part.name}" at the end of threefold.toml.'
            )
        elif part.path is not None and part.doubtful:
            example = f" Set `references` in its table, for example: {', '.join(part.example)}" if part.example else ""
            yield f"{part.name}: {part.finding}.{example}"
        yield from part.gaps
    if not choices.parts:
        yield (
            "Files outside the database (attachments, keys) are not protected. If the application has any, add "
            "[[files]] to threefold.toml: docs/howto/protect-files.md"
        )
    if unseen := choices.login.recognised.unseen:
        yield f"This login cannot look for applications in {', '.join(unseen)}. Any files of theirs are not protected."


def _cluster_warnings(login: DatabaseLogin) -> Iterator[str]:
    if (manager := login.manager) is None:
        return
    named = hosts.split(login.dsn)
    if len(named) == 1 and (problem := one_address(manager, named[0].name)):
        nodes = " Name every node in [system] dsn: host=db1,db2,db3" if manager.tool is Tool.PATRONI else ""
        yield f"This is a {manager.tool} cluster, and {problem}.{nodes}"
    if manager.tool is Tool.PATRONI:
        yield f"For a fail-over without loss, each node needs `{HOOK}` as pre_promote: docs/howto/patroni.md"


def _facts(choices: Choices, applications: Sequence[Application], folder: Path) -> dict[str, Any]:
    return {
        "folder": folder,
        "config": folder / local_files.SETTINGS,
        "name": choices.name,
        "dsn": choices.login.dsn,
        "role": choices.login.role,
        "manager": choices.login.manager.record() if choices.login.manager else None,
        "applications": [
            {"name": each.preset.name, "database": each.database, "evidence": each.preset.evidence}
            for each in applications
        ],
        "files": [
            {
                "name": each.name,
                "path": each.path,
                "references": each.references or None,
                "finding": each.finding,
                "follow": each.follow,
                "limit": _limit(each) or None,
            }
            for each in choices.parts
            if each.path is not None
        ],
        "unprotected": [each.name for each in choices.parts if each.is_unprotected],
        # As without --database, `stores` has the ports of the storage servers on this machine.
        "stores": [
            port for each, port in zip(choices.stores, choices.ports, strict=True) if isinstance(each, DiskStoreChoice)
        ],
        "buckets": [each.store.url for each in choices.stores if isinstance(each, RemoteStoreChoice)],
    }
