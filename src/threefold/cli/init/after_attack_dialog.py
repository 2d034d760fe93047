"""`threefold init --after-attack`: makes a folder with new keys and new stores for a recovered database."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from psycopg.conninfo import conninfo_to_dict
from rich.markup import escape

from threefold.cli.init.options import InitOptions
from threefold.cli.init.prompts import dialogue_of_process, wrapped
from threefold.cli.init.store_report import attack_warnings, require_passed, verdict
from threefold.cli.shared.common import execute
from threefold.cli.shared.invocation import use_settings
from threefold.cli.shared.output import Output
from threefold.host.init.after_attack_steps import up_command
from threefold.host.init.create import new_passphrase, refuse_unless_new, store_ports
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.store_trial import Trial, run_trial
from threefold.host.init.from_stores.successor import at_server_of
from threefold.host.init.successor_system import (
    creating_successor,
    hand_keys_back,
    members_of,
    refuse_reuse,
    require_recovered,
    require_revoked,
    stores_with_key,
    successor_stores,
)
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput
from threefold.kernel.output.words import together
from threefold.postgres.conninfo import checked_conninfo
from threefold.protect.reports.store_memory import remember, survival_of
from threefold.protect.reports.survival import Survival, with_answers
from threefold.recover.sheet.recovery_sheet import SHEET, write_page
from threefold.recover.sheet.server_facts import ServerFacts
from threefold.settings.home import superuser_of
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.store_section import Store
from threefold.settings.sections.toml_tables import OFF, dotted, off_paths
from threefold.storage.stores.keeping import ATTACK_PAGE

_OPTIONS: Final = {"folder", "after_attack", "keys_are_new", "store", "database", "port", "as_json", "quiet", "output"}
STILL_KNOWN: Final = (
    "The attacker may know all data up to the attack, the passwords of the database's other roles, and the "
    f"application's secrets. Change those passwords and secrets: {ATTACK_PAGE}"
)


def init_after_attack(given: InitOptions, old: Settings) -> None:
    _check_options(given)
    refuse_unless_new(given.folder)
    require_recovered(old, names_server=given.database is not None)
    dsn = _dsn(old, given.database)
    folder = given.folder.resolve()
    dialogue = dialogue_of_process()
    clock = SystemClock()

    renewed = _renewed_keys(old, dialogue, are_all_new=given.keys_are_new)
    stores = successor_stores(old, given.store or [], renewed, folder, clock.now().date(), dialogue)
    passphrase = new_passphrase()  # THREEFOLD_PASSPHRASE may still have the old one
    with creating_successor(folder, old, dsn, stores, store_ports(given.port), passphrase) as draft:
        refuse_reuse(old, draft, renewed)
        warnings = execute(require_revoked(old, draft, renewed), given.output)
        dialogue.say("Testing the stores ...")
        trial = require_working(draft, [each.name for each in members_of(old)], given.output)

    config = folder / local_files.SETTINGS
    use_settings(config)
    settings = load(config)
    readable = []
    try:
        readable = hand_keys_back(old, settings)
    except BadInput as error:  # the passphrase must still be shown
        warnings.append(f"{old.folder} has not got the new access keys: {error.message}.")
    survival = remember_trial(settings, trial)
    warnings += attack_warnings(settings, survival, trial)
    superuser = superuser_of(folder)
    # It lacks the server's facts until `up` writes it again, so it does not count as printed.
    sheet = write_page(settings, ServerFacts(superuser=superuser), clock.now(), settings.path(SHEET))
    off = sorted(map(dotted, off_paths(config.read_text(encoding="utf-8"))))
    up = up_command(given.folder, superuser)
    warnings.append(STILL_KNOWN)

    facts = {
        "folder": folder,
        "config": config,
        "name": settings.system.name,
        "dsn": dsn,
        "members": [{"name": each.name, "url": each.url, "endpoint": each.endpoint} for each in settings.store],
        "switched_off": off,
        "attack": survival and survival.record(),
        "passphrase": passphrase,
        "sheet": sheet,
        "warnings": warnings,
        "next_steps": [up],
    }
    lines = [f"[bold]{escape(str(folder))}[/] has new keys. Nothing is protected until `up` runs.", ""]
    lines += [escape(wrapped(text, label)) for label, text in _summary(old, settings, trial, off, readable)]
    if survival and survival.survives:
        lines.append(escape(wrapped(survival.text, "attack")))
    lines += ["", *(f"[yellow]{escape(wrapped(each, '! ', 2))}[/]\n" for each in warnings)]
    lines += [
        f"New recovery passphrase:  [bold]{passphrase}[/]",
        "",
        "It is shown only once. Keep it and the stores' new keys [bold]away from this machine[/].",
        "After the first `up`, write the new recovery file and sheet:",
        "  threefold keys sheet",
        "",
        f"Next:  {escape(up)}",
    ]
    given.output.report(facts, *lines)


def require_working(new: Settings, old_names: Sequence[str], output: Output) -> Trial:
    """Test the new stores, which follow those with the ``old_names``. Raises BadInput."""
    trial = execute(run_trial(new, None, SystemClock()), output)
    pairs = zip(new.store, old_names, strict=True)
    require_passed(trial, {store.name: _remedies(store, name) for store, name in pairs})
    return trial


def remember_trial(settings: Settings, trial: Trial) -> Survival | None:
    """Record what the new stores keep, and return whether they survive the next attack."""
    kept = with_answers((), trial.keeping)
    remember(settings, keeping=kept, download_rate=trial.download_rate)
    return survival_of(settings, kept)


def _remedies(store: Store, old_name: str) -> str:
    """Say how to go on if a new store fails its test."""
    if_lost = f"If it is lost, add --store 'URL?name={old_name}'"
    if_filled = f"If the attacker has filled it, prune cannot help: see {ATTACK_PAGE}"
    return f"{if_filled}\n{if_lost}" if store.kind.has_keeper else if_lost


def _check_options(given: InitOptions) -> None:
    for name, value in vars(given).items():
        if value and name not in _OPTIONS:
            hint = "omit it: the settings come from the old folder, and the passphrase is generated"
            raise BadInput(f"--{name.replace('_', '-')} and --after-attack exclude each other", hint=hint)


def _dsn(old: Settings, server: str | None) -> str:
    """Return the login of the old settings, at the server of --database if that is given. Raises BadInput."""
    if server is None:
        return old.system.dsn
    if "password" in conninfo_to_dict(checked_conninfo(server)):
        raise BadInput(
            "--database only says where the server is", hint="omit the password: `up --admin` sets a new one"
        )
    return at_server_of(old.system.dsn, server)


def _renewed_keys(old: Settings, dialogue: Dialogue, *, are_all_new: bool) -> list[str]:
    """Name the old folder's stores whose keys are new already. Only a person knows when a key was made."""
    renewed = []
    for store in stores_with_key(old):
        question = (
            f"{store.name} is {store.address}\n"
            f"Did you give {old.folder.name} a key made after the attack, and revoke the old one? [y/N]"
        )
        if are_all_new or dialogue.ask(question).lower() in {"y", "yes"}:
            renewed.append(store.name)
    return renewed


def _summary(
    old: Settings, new: Settings, trial: Trial, off: Sequence[str], readable: Sequence[str]
) -> Iterator[tuple[str, str]]:
    yield "database", new.system.dsn
    yield from (("files", f"{each.name}: {each.path}") for each in new.files)
    for store in new.store:
        yield f"store {store.name}", str(store.folder or store.address)
        yield "", f"{store.name} {verdict(trial.stores[store.name])}"
    if off:
        yield "not in use", f"{', '.join(off)}: kept as {OFF}lines."
        yield "", "`up` asks for the secrets of such settings. Give new ones: the attacker has seen the old."
    yield "old copies", "stay in their folders until you remove them, and need the old passphrase."
    if readable:
        yield "", f"{old.folder} has the new keys of {together(readable)}, to read them."
