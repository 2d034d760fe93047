"""`threefold init --from-stores`: makes the folder of a system from its stores, and says how to go on."""

from __future__ import annotations

import json
import os
import shlex
import tempfile
import textwrap
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from rich.markup import escape

from threefold.cli.init.options import InitOptions
from threefold.cli.init.prompts import dialogue_of_process, wrapped
from threefold.cli.init.restart import restart_lines
from threefold.cli.init.secrets import SecretQuestions
from threefold.cli.shared.attack_warning import as_of_time, showing_traces
from threefold.cli.shared.common import ask_opener, execute, opener_from
from threefold.cli.shared.invocation import use_settings
from threefold.cli.shared.keep_safe import recovery_file_for
from threefold.cli.shared.output import Output
from threefold.cli.shared.terminal_format import moment
from threefold.health.alerts.channel_kinds import CHANNEL_KEYS
from threefold.host.init.after_attack_steps import is_attacked, steps_after_attack
from threefold.host.init.create import refuse_unless_new
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.from_stores.from_file import UnlockedFile, give_secrets, stores_of_file, vouches_for
from threefold.host.init.from_stores.given import GivenStore, given_stores, located, serving_disks
from threefold.host.init.from_stores.later_stores import find_later_stores
from threefold.host.init.from_stores.members import Member, members_of, voters_among
from threefold.host.init.from_stores.newer_stores import NewerStore, newer_stores, with_asked_key, with_known_key
from threefold.host.init.from_stores.rebuilt_folder import draft_of, write_folder
from threefold.host.init.from_stores.settings_review import HeldSettings
from threefold.host.init.from_stores.store_credentials import add_credentials, waits_for_credentials
from threefold.host.init.from_stores.stored_system import StoredSystem, choose_system, read_system, with_last_switch
from threefold.host.init.from_stores.successor import has_own_database
from threefold.host.init.from_stores.waiting_settings import OF_THE_PRIMARY, waiting_settings
from threefold.kernel import local_files
from threefold.kernel.clock import SystemClock
from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.crypto.wrapped_keys import Opener, WrongOpener
from threefold.kernel.errors import BadInput, Unavailable
from threefold.kernel.installation import systemd_runs
from threefold.kernel.majority import QUORUM
from threefold.kernel.output.words import together
from threefold.kernel.parsing import text_file
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.kernel.postgres_versions import require_known
from threefold.recover.attack.attack_evidence import TraceSearch
from threefold.recover.attack.attack_traces import Traces
from threefold.recover.attack.unhide.signs import naming_hidden_system, of_system
from threefold.recover.before.find_systems import NAME, systems_below
from threefold.recover.before.lone_store import lone_store_refusal
from threefold.recover.sheet.file_format import from_text
from threefold.recover.sheet.reaching_stores import disk_of
from threefold.recover.sheet.recovery_file import record_kept
from threefold.recover.sheet.recovery_sheet import SHEET, later_commands, write_sheet
from threefold.settings.master_keys import PASSPHRASE, opener_of_environment
from threefold.settings.no_credentials import UNKNOWN_BUCKET, credential_warnings, lacks_credentials
from threefold.settings.sections.desk_section import desk_url
from threefold.settings.sections.sections import Settings, load
from threefold.settings.sections.toml_tables import OFF, Tables, dotted
from threefold.storage.quorum.store_status import NEW_LOG_PAGE

_FOR_NEW_SYSTEMS = ("database", "files", "application", "role", "max_wait")
_FOR_ALERTS = tuple(key.parameter(of_init=True) for key in CHANNEL_KEYS.values() if key.option)
_OTHER_FOLDER = "to get the settings from the stores again, choose a new folder"
_RETRIES = 4  # of a typed passphrase
_NOT_STORED = (
    "not in the stores, {}: locks, alerts and max_wait have their defaults, and retention "
    "keeps everything for ten years; set them before `up`"
)


@dataclass(frozen=True, slots=True)
class FromStoresChoices:
    """What the user has said. ``for_drill``: the caller keeps serving the disks, and needs few settings."""

    name: str | None
    opener: Opener | None
    trust: bool
    port: int | None = None
    for_drill: bool = False
    desk: str = ""  # the address of an emergency desk that the user vouches for
    as_of: str | None = None  # as it was typed
    file: UnlockedFile | None = None
    only: str | None = None  # with a file: the user accepts that only this store is read
    more_files: Mapping[str, str] = field(default_factory=dict)  # for the new folder, by their names
    stops_at_traces: bool = False  # raise `TracesFound` unless there is a time
    attacked_stores: Sequence[GivenStore] | None = None  # after an attack: the stores, each with a key that works


class TracesFound(Exception):
    """The stores have traces of an attack, which have been shown. The caller chooses a time."""

    def __init__(self, traces: Traces) -> None:
        self.traces = traces


@dataclass(frozen=True, slots=True)
class Made:
    """The new folder. ``held``: what stays switched off. ``accepted``: what was shown, and is used."""

    settings: Settings
    reading: StoredSystem
    members: Sequence[Member]
    held: Sequence[HeldSettings]
    accepted: Sequence[HeldSettings]
    owns_primary: bool
    newer: Sequence[NewerStore] = ()  # those that were not read
    search: TraceSearch | None = None


def init_from_stores(given: InitOptions) -> None:
    if option := next((each for each in (*_FOR_NEW_SYSTEMS, *_FOR_ALERTS) if getattr(given, each, None)), None):
        raise BadInput(
            f"--{option.replace('_', '-')} is for a new system", hint="omit it: the stores have the settings"
        )
    dialogue, output = dialogue_of_process(), given.output
    if given.as_of and os.path.lexists(given.folder / local_files.SETTINGS):
        refuse_other_time(given.folder, as_of_time(given.as_of))
    if given.recovery_file:
        refuse_unless_new(given.folder)
    if not given.store and os.path.lexists(given.folder / local_files.SETTINGS):
        _complete_folder(given.folder / local_files.SETTINGS, dialogue, output)
        return
    if settings := waits_for_credentials(given.folder):
        if given.name not in {None, settings.system.name}:  # every sheet names the same folder
            raise BadInput(
                f"{given.folder} has the settings of {settings.system.name}, not of {given.name}; nothing was changed",
                hint="choose another folder, in this command and in the later ones",
            )
        stores = given_stores(given.store or [], dialogue)
        names = execute(add_credentials(settings, stores, lambda text: output.warn(escape(text))), output)
        lines = [f"{' and '.join(names)} can now be used. If `threefold up` or its services run, restart them."]
        settings = load(settings.folder / local_files.SETTINGS)
        if lone := execute(lone_store_refusal(settings, may_release=has_own_database(settings)), output):
            output.warn(escape(f"{lone.message}\nhint: {lone.hint}"))
            lines = [f"The folder now has the credentials of {' and '.join(names)}."]
        output.report({"credentials": names}, *lines)
        return
    refuse_unless_new(given.folder)
    opener = opener_from(given.passphrase_file, given.share_file)
    desk = desk_url(given.desk) if given.desk else ""
    request = FromStoresChoices(given.name, opener, given.trust_settings, given.port, desk=desk, as_of=given.as_of)
    request = with_file(replace(request, only=given.from_store), given.recovery_file, dialogue)
    made = rebuild(given.folder.resolve(), given.store or [], request, dialogue, output)
    commands = _next_commands(made, str(given.folder))
    facts = _facts(made) | {"sheet": made.settings.path(SHEET), "next_steps": commands}
    output.report(facts, *_lines(made, commands))


def with_file(request: FromStoresChoices, path: Path | None, dialogue: Dialogue) -> FromStoresChoices:
    """Open the recovery file at ``path``, if there is one, and add it to the request. Raises BadInput, Damaged."""
    if path is None:
        return request
    locked = from_text(text_file.read_text(path), str(path))
    if request.name not in {None, locked.system}:
        raise BadInput(f"{path} is not the recovery file of {request.name}", hint="omit --name")
    for retries in range(_retries(request, dialogue), -1, -1):
        opener = _opener(request, f"{path} is encrypted, so the passphrase is required")
        try:
            content, keyring = locked.unlock(opener)
            break
        except WrongOpener as error:
            if not retries:
                raise
            dialogue.say("; ".join(filter(None, (error.message, error.hint))))
    return replace(request, name=content.system, file=UnlockedFile(content, keyring, opener))


@asynccontextmanager
async def reaching_stores(
    texts: Sequence[str], request: FromStoresChoices, dialogue: Dialogue
) -> AsyncIterator[list[GivenStore]]:
    """Yield the stores of ``--store`` and of the request's file, and serve those that are disks. Raises BadInput."""
    as_of = as_of_time(request.as_of) if request.as_of else None
    with tempfile.TemporaryDirectory(prefix="threefold-") as scratch:
        if request.attacked_stores is not None:
            stores = list(request.attacked_stores)
        elif request.file:
            stores = stores_of_file(request.file.content, texts, Path(scratch), dialogue)
        else:
            stores = given_stores(texts, dialogue)
        names = [each.name for each in stores]
        if request.only not in {None, *names}:
            raise BadInput(f"the recovery file has no store {request.only}", hint=f"it has {together(names)}")
        stores = [replace(each, as_of=as_of) for each in stores if request.only in {None, each.name}]
        async with serving_disks(stores, SystemClock()):
            yield stores


def rebuild(folder: Path, texts: Sequence[str], request: FromStoresChoices, dialogue: Dialogue, output: Output) -> Made:
    """Make the folder, with its sheet and its recovery file. Raises ThreefoldError."""

    async def work() -> Made:
        async with reaching_stores(texts, request, dialogue) as stores:
            return await make_folder(folder, stores, request, dialogue, output)

    made = execute(work(), output)
    config, reading = folder / local_files.SETTINGS, made.reading
    if request.file and not is_attacked(made.settings):
        give_secrets(request.file.content, config, reading.settings.tables)
        made = replace(made, settings=load(config))
    write_sheet(made.settings, reading.facts, SystemClock().now())
    if request.file:  # the user keeps this one, so `status` says whether it is outdated
        record_kept(made.settings, request.file.content, reading.keyring)
    elif reading.wrapped and not made.settings.system.as_of:
        recovery_file_for(made.settings, config, output, reading.keyring, reading.wrapped)
    return made


def refuse_other_time(folder: Path, as_of: datetime | None) -> None:
    """Raise BadInput unless the existing folder reads the stores as of this time. Its settings may be an attacker's."""
    recorded = load(folder / local_files.SETTINGS).system.as_of
    if (as_of and iso_milliseconds(as_of)) != (recorded and iso_milliseconds(recorded)):
        raise BadInput(f"{folder} has the settings of another time; nothing was changed", hint=_OTHER_FOLDER)


def _complete_folder(config: Path, dialogue: Dialogue, output: Output) -> None:
    """Ask for the secrets that an existing folder lacks, as `threefold up` does."""
    use_settings(config)
    questions = SecretQuestions(config, dialogue, output)
    questions.for_settings()
    questions.for_stores()
    settings = load(config)
    for warning in credential_warnings(settings):
        output.warn(escape(warning))
    if not (added := [*questions.given, *questions.stores]):
        raise BadInput(f"{config.parent} has its settings already, and no secret was added", hint=_OTHER_FOLDER)
    lines = [escape(f"Stored: {together(added)}."), *restart_lines(settings)]
    output.report({"credentials": questions.stores, "secrets": questions.given}, *lines)


async def make_folder(
    folder: Path, stores: Sequence[GivenStore], request: FromStoresChoices, dialogue: Dialogue, output: Output
) -> Made:
    """Find the system, read it, and write its folder. Raises ThreefoldError."""
    with tempfile.TemporaryDirectory(prefix="threefold-") as scratch:
        stores, reading, search = await _find(stores, request, dialogue, output)
        if reading.facts.major:
            require_known(reading.facts.major, "the newest snapshot")
        stores, reading, newer = await _with_newer(stores, reading, request, Path(scratch), dialogue, output)
        members = members_of(stores, reading)
        reading = await with_last_switch(reading, voters_among(members, reading.membership), SystemClock())
        reading = replace(reading, warnings=(*reading.warnings, *_left_out(stores, members, reading)))
        for warning in reading.warnings:
            output.warn(escape(warning))
        if not request.for_drill:  # a drill needs two stores in any case, and says so itself
            _refuse_unread(stores, members, reading, newer, request)
        draft = draft_of(
            folder,
            reading,
            members,
            port=request.port,
            served=request.for_drill,
            is_attacked=request.attacked_stores is not None,
        )
        if search and (later := await find_later_stores(members, reading, search.additions)):
            draft.files[local_files.LATER_STORES] = json.dumps(later)
    draft.files.update(request.more_files)
    offered = [each for each in draft.held if each.may_use and (each.concerns_drill or not request.for_drill)]
    accepted = _of_desk(offered, draft.tables, request.desk, output)
    if file := request.file:
        unchanged = (each for each in offered if vouches_for(file.content, reading.settings.tables, each.paths))
        accepted += [each for each in unchanged if each not in accepted]
    accepted += _accepted([each for each in offered if each not in accepted], request, dialogue, output)
    held = [each for each in draft.held if each not in accepted]
    return Made(write_folder(folder, draft, held), reading, members, held, accepted, draft.owns_primary, newer, search)


async def _find(
    stores: Sequence[GivenStore], request: FromStoresChoices, dialogue: Dialogue, output: Output
) -> tuple[list[GivenStore], StoredSystem, TraceSearch | None]:
    """Choose the system, look for the traces of an attack, and read it. Returns the stores with their final urls."""
    if request.name is not None and not NAME.fullmatch(request.name):
        raise BadInput(f"invalid --name: {request.name!r}", hint="omit it, and the systems in the stores are listed")
    stores = [await located(each, request.name, SystemClock()) for each in stores]
    name, stores = await choose_system(stores, request.name, dialogue)
    roots = [each.config() for each in stores if not each.lacks_key]
    systems = [of_system(each, name) for each in roots]
    may_refuse = not request.stops_at_traces
    async with (
        showing_traces([] if request.for_drill else systems, request.as_of, output, may_refuse=may_refuse) as search,
        naming_hidden_system(systems, name),
    ):
        if request.stops_at_traces and not request.as_of and search and search.traces:
            raise TracesFound(search.traces)
        reading = await _read(stores, name, request, dialogue)
    for later in await systems_below(roots, name) if request.as_of else ():
        output.warn(escape(f"there is also a later {name}, under {later}; to get its work, use its own recovery sheet"))
    return stores, reading, search


async def _with_newer(
    stores: list[GivenStore],
    reading: StoredSystem,
    request: FromStoresChoices,
    scratch: Path,
    dialogue: Dialogue,
    output: Output,
) -> tuple[list[GivenStore], StoredSystem, list[NewerStore]]:
    """Add the stores that are newer than the sheet or the file, and read the system again with each.

    A person is asked only while fewer than two stores are read. Returns the newer stores that are left, too.
    """
    system = reading.settings.system
    tried: set[str] = set()
    while True:
        members = members_of(stores, reading)
        newer = newer_stores(members, reading)
        offer = next((each for each in newer if each.argument not in tried), None)
        has_quorum = sum(each.answers for each in members) >= QUORUM
        if offer is None or request.only or (has_quorum and request.attacked_stores):  # it may be the attacker's
            return stores, reading, newer
        tried.add(offer.argument)
        found = await with_known_key(offer, stores, system) if request.file else None
        if found is None and not has_quorum:
            found = await with_asked_key(offer, system, scratch, dialogue)
        if found:
            output.note(f"{offer.news}, and is used")
            outdated = [each.given for each in members if each.name == found.name]
            stores = [each for each in stores if each not in outdated and each.name != found.name]
            stores.append(replace(found, as_of=stores[0].as_of))
            reading = await _read(stores, system, request, dialogue, reading.keyring)


def _left_out(stores: Sequence[GivenStore], members: Sequence[Member], reading: StoredSystem) -> list[str]:
    """Name the given stores that do not belong to the system."""
    used = [each.given for each in members]
    unused = (each for each in stores if each not in used)
    system = reading.settings.system
    return [f"{each.address} is left out: it is not, or no longer, a store of {system}" for each in unused]


async def _read(
    stores: Sequence[GivenStore],
    name: str,
    request: FromStoresChoices,
    dialogue: Dialogue,
    known: Keyring | None = None,
) -> StoredSystem:
    """Ask again for a mistyped passphrase: a new start would also ask for every access key.

    If the master key is newer than the request's file, the passphrase that has opened the file is tried first.
    """
    clock = SystemClock()
    if file := request.file:
        try:
            return await read_system(stores, name, lambda: file.opener, clock, known or file.keyring)
        except WrongOpener:
            dialogue.say("The master key and its passphrase or shares have changed since the file was written.")
    ask = partial(_opener, request, f"the stores have the system {name}, and its passphrase is required")
    for _ in range(_retries(request, dialogue)):
        try:
            return await read_system(stores, name, ask, clock, known)
        except WrongOpener as error:
            dialogue.say("; ".join(filter(None, (error.message, error.hint))))
    return await read_system(stores, name, ask, clock, known)


def _retries(request: FromStoresChoices, dialogue: Dialogue) -> int:
    """Return how often a wrong passphrase is asked for again: only one that a person types."""
    return _RETRIES if dialogue.interactive and not (request.opener or opener_of_environment()) else 0


def _opener(request: FromStoresChoices, without: str) -> Opener:
    """Return the passphrase or the shares. Raises BadInput with the message ``without`` if there are none."""
    opener = request.opener or opener_of_environment() or ask_opener()
    if opener is None:
        raise BadInput(without, hint=f"add --passphrase-file FILE, set {PASSPHRASE}, or add --share-file FILE twice")
    return opener


def _of_desk(offered: Sequence[HeldSettings], tables: Tables, url: str, output: Output) -> list[HeldSettings]:
    """Return the settings that connect to the emergency desk at ``url``, or serve it. Typing it is the consent."""
    if not url:
        return []
    section, key = ("crm", "public_url") if tables.get("desk", {}).get("here") else ("desk", "url")
    if str(tables.get(section, {}).get(key)).rstrip("/").lower() != url:
        output.warn(escape(f"the stored settings name no desk at {url}; after `up`, run: threefold desk connect {url}"))
        return []
    return [each for each in offered if (section, key) in each.paths]


def _accepted(
    offered: Sequence[HeldSettings], request: FromStoresChoices, dialogue: Dialogue, output: Output
) -> list[HeldSettings]:
    """Show each group of keys, and use it if the user agrees. Without a terminal, that takes --trust-settings."""
    accepted = []
    for each in offered if request.trust or dialogue.interactive else ():
        shown = "\n".join([f"This stored setting {each.why}:", *(f"  {line}" for line in each.lines)])
        if request.trust:
            output.warn(escape(f"{shown}\nIt is used, because of --trust-settings."))
        if request.trust or dialogue.ask(f"{shown}\nUse it? [y/N]").lower() in {"y", "yes"}:
            accepted.append(each)
    return accepted


def _refuse_unread(
    stores: Sequence[GivenStore],
    members: Sequence[Member],
    reading: StoredSystem,
    newer: Sequence[NewerStore],
    request: FromStoresChoices,
) -> None:
    """Raise Unavailable if only one store was read although more were given: a typing error must not cost commits."""
    read = [each.given for each in members if each.given and each.answers]
    unread = [each.address for each in stores if each.name not in reading.answering]
    if (unread or (request.file and not request.only)) and len(read) < QUORUM:
        has_host_key = any(each.store.host_key for each in stores if each.name not in reading.answering)
        host_key = (
            "If the server itself shows a new host key, write it after host_key= in --store. " if has_host_key else ""
        )
        question = "whether it keeps, the address" if stores[0].as_of else "the address"
        lone = read[0]
        steps = [f"{each.news}: add --store {shlex.quote(each.argument)}" for each in newer]
        last = f"add --from {lone.name}" if request.file else f"give just {lone.address}"
        check = f"check {question} and the key of {' and of '.join(unread)}, and repeat the command. " * bool(unread)
        steps.append(f"{check}{host_key}Only if no second store is left, {last}")
        raise Unavailable(
            f"only {lone.address} was read, and it may lack the newest settings and the last saves; no folder was made",
            hint="\n".join(steps),
        )


def _next_commands(made: Made, folder: str) -> list[str]:
    answering = [each.name for each in made.members if each.answers]
    only = ["--from", *answering] if len(answering) < QUORUM else []
    if only and made.newer:
        give = ["threefold", "init", folder, "--from-stores", "--store", made.newer[0].argument]
        return [f"{shlex.join(give)}   # {made.newer[0].news}", *_commands_with(made, folder, [])]
    return _commands_with(made, folder, only)


def _commands_with(made: Made, folder: str, only: Sequence[str]) -> list[str]:
    """List the commands that recover and protect. ``only`` has the options that read a single store."""
    commands = later_commands(made.settings, folder, made.reading.facts, *only)
    if not systemd_runs():
        commands = [each.removesuffix(" --service") for each in commands]
    if made.settings.system.as_of:
        return [commands[0], *steps_after_attack(made.settings, made.reading.facts.superuser)]
    if made.owns_primary:
        disks = [store.name for store in made.settings.store if disk_of(made.settings, store)]
        lost = [each.name for each in made.members if not each.is_usable and each.name in disks]
        return [commands[0] + "".join(f" --new-store {name}" for name in lost)]
    if any(store.folder for store in made.settings.store):
        serve = (
            f"threefold up {shlex.quote(folder)} --stores-only   # in another terminal, until the recovery has ended"
        )
        commands.insert(0, serve)
    return commands[:-1] if only else commands


def _facts(made: Made) -> dict[str, Any]:
    settings, stored = made.settings, made.reading.settings
    stores = [
        {"name": store.name, "url": store.url, "endpoint": store.endpoint, "answers": member.answers}
        | {"credentials": not lacks_credentials(settings, store)}
        for store, member in zip(settings.store, made.members, strict=True)
    ]
    return {
        "folder": settings.folder,
        "config": settings.folder / local_files.SETTINGS,
        "name": settings.system.name,
        "dsn": settings.system.dsn,
        "stored_settings": {"version": stored.number, "at": stored.at, "host": stored.host} if stored.number else None,
        "members": stores,
        "files": [{"name": each.name, "path": each.path} for each in settings.files],
        "needs": [asdict(each) for each in made.reading.facts.needs],
        "switched_off": [_held_facts(each) for each in made.held],
        "accepted": [_held_facts(each) for each in made.accepted],
        "warnings": list(made.reading.warnings),
    }


def _held_facts(held: HeldSettings) -> dict[str, Any]:
    return {"keys": list(map(dotted, held.paths)), "lines": held.lines, "why": held.why, "give_again": held.lacks}


def _lines(made: Made, commands: Sequence[str]) -> Iterator[str]:
    settings = made.settings
    yield f"[bold]{escape(str(settings.folder))}[/] has the settings and the key of [bold]{settings.system.name}[/]."
    yield ""
    yield from (escape(wrapped(_printable(text), label)) for label, text in _summary(made))
    has_quorum = sum(each.answers for each in made.members) >= QUORUM
    waiting = waiting_settings(settings.folder / local_files.SETTINGS)
    later = [secret.title for each in waiting for secret in each.secrets]
    later += [f"consent to {dotted(each.off[0])}" for each in waiting if not each.secrets]
    later += [f"the key of {each.name}" for each in settings.store if has_quorum and lacks_credentials(settings, each)]
    if later and not settings.system.as_of:
        yield escape(wrapped(f"`up` asks for {together(later)}. You can skip what is lost.", "secrets"))
    for each in waiting:  # without a terminal, this is the only time that a person sees where a secret would go
        shown = {path: value for path, value in each.values.items() if path not in OF_THE_PRIMARY}
        yield from (escape(wrapped(_printable(f"{dotted(path)} = {value}"), "")) for path, value in shown.items())
    others = [each for each in made.held if each.paths not in {each.off for each in waiting}]
    yield from map(escape, held_lines(others, f"\nNot used here, and kept as {OFF}lines in threefold.toml:"))
    if not has_quorum:
        yield f"\n[yellow]{escape(wrapped(_printable(_one_store(made))))}[/]"
    yield ""
    yield "Next:"
    for step in commands:
        command, _, remark = step.partition("   # ")
        yield from [f"  # {remark}:"] if remark else []
        yield f"  {escape(command)}"


def _one_store(made: Made) -> str:
    (name,) = (each.name for each in made.members if each.answers)
    second = "If a second store is left, make a new folder from both."
    if made.newer:
        second = f"Give the key of {made.newer[0].store.name} first; only if that is lost too, recover --from {name}."
    return (
        f"Only {name} was read, and it may lack the newest settings and the last saves. {second} "
        "With one store, the recovered database needs a new log to be protected: "
        f"{NEW_LOG_PAGE}"
    )


def _summary(made: Made) -> Iterator[tuple[str, str]]:
    settings, stored = made.settings, made.reading.settings
    if stored.number:
        yield "settings", f"as stored on {moment(datetime.fromisoformat(stored.at))} by {stored.host}"
    else:
        yield "settings", _NOT_STORED.format("at that time" if settings.system.as_of else "as with an earlier release")
    if as_of := settings.system.as_of:
        yield "stores", f"are read as they were at {iso_milliseconds(as_of)}; this folder protects nothing"
    yield "database", settings.system.dsn
    yield from (("files", f"{each.name}: {each.path}") for each in settings.files)
    for store, member in zip(settings.store, made.members, strict=True):
        address = str(store.folder or " at ".join(filter(None, (store.url, store.endpoint))))
        address = "address unknown" if store.url.startswith(UNKNOWN_BUCKET) else address
        state = "" if member.answers else ": not read" if member.is_usable else ": no credentials"
        lacks_disk = made.owns_primary and not member.is_usable and disk_of(made.settings, store)
        yield f"store {store.name}", "no disk" if lacks_disk else address + state
    if at_site := [store.name for store in settings.store if store.at_site]:
        yield "at the site", f"{together(at_site)}; if the database moves, correct at_site in each [[store]]"
    yield "needs", "; ".join(need.what for need in made.reading.facts.needs)
    if settings.crm is not None:
        ledger = settings.path(settings.crm.erasures)
        yield "erasures", f"read from the stores; copy the ledger of an earlier release to {ledger}"


def held_lines(held: Sequence[HeldSettings], heading: str) -> Iterator[str]:
    if held:
        yield heading
    for each in held:
        yield from (f"  {line}" for line in each.lines)
        again = f"; give again: {', '.join(each.lacks)}" if each.lacks else ""
        yield textwrap.fill(
            _printable(each.why + again),
            79,
            initial_indent=" " * 6,
            subsequent_indent=" " * 6,
            break_long_words=False,
            break_on_hyphens=False,
        )


def _printable(text: str) -> str:
    """Stored text must not move the cursor over what was shown."""
    return "".join(each if each.isprintable() else "?" for each in text)
