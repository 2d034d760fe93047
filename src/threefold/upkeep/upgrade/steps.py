"""The steps that `threefold upgrade check` lists: what is left to do, in order. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final

from threefold.kernel.features import Feature
from threefold.kernel.version import is_newer, is_same
from threefold.protect.registry.known_processes import COMMANDS, EARLIER_BUILDS, KnownProcess
from threefold.upkeep.upgrade.upgrade_rules import RunningCluster, Situation, Stage

# Any order is safe. In this one, readers come before the leader, and commits wait only at the end.
_ORDER: Final = {"sentinel": 1, "standby": 2, "files": 3, "protect": 4}
_WAITS: Final = {"protect": " Saves wait while the leader restarts.", "files": " Saves may wait for its scan."}
# A new cluster starts with the defaults of these.
KEPT_SETTINGS: Final = ("synchronous_standby_names", "synchronous_commit", "max_slot_wal_keep_size")
_CHECKSUMS_BY_DEFAULT: Final = 18
# pg_upgradecluster commits on both clusters while it admits only itself, and copies synchronous_standby_names first.
WITHOUT_WAIT: Final = "PGOPTIONS=--synchronous_commit=local"


@dataclass(frozen=True, slots=True)
class UpgradeStep:
    """One instruction for the administrator during an upgrade.

    ``command`` is the shell command for it, if there is one. ``settings`` holds lines for postgresql.conf.
    """

    text: str
    command: str = ""
    settings: tuple[str, ...] = ()


_ACCEPT: Final = UpgradeStep("Accept the new cluster, and wait for its first snapshot.", "threefold upgrade accept")
_ACCEPT_DUMP: Final = UpgradeStep(
    "Check that the restore is complete, because Threefold cannot. Then accept the new cluster.",
    "threefold upgrade accept --force",
)
_COPY_SETTINGS: Final = UpgradeStep(
    "If a recovery has created this cluster, copy its settings to /etc, or the new cluster would depend on the old "
    'data folder. See "Debian\'s cluster" in docs/reference/recovery.md.'
)
_FINISH: Final = UpgradeStep("Verify the protection and resume automatic fail-over.", "threefold upgrade finish")
_START: Final = UpgradeStep("Start the applications.")
RELEASE_SOURCE: Final = UpgradeStep(
    "The upgrade ends the copy of the managed database. Remove the copy from synchronous_standby_names of the source, "
    "if it is there, and stop `threefold source run`."
)
COPY_AGAIN: Final = UpgradeStep(
    "Make a new copy, unless it was promoted. Until then, the source's new changes are unprotected.",
    "threefold source init --again",
)
_FOLLOW: Final = UpgradeStep(
    "Start the service of the copy, and restore synchronous_standby_names of the source.", "threefold source run"
)


def threefold_steps(processes: Sequence[KnownProcess], version: str) -> list[UpgradeStep]:
    """What brings every process to ``version``, that of this program."""
    ours = set(Feature)
    if newer := sorted({each.name for each in processes if each.features - ours or is_newer(each.version, version)}):
        return [UpgradeStep(f"Upgrade this host to the version of {', '.join(newer)}.", "threefold upgrade check")]
    behind = {each.name: each for each in processes if each.features != ours or not is_same(each.version, version)}
    ordered = sorted(behind.values(), key=lambda each: (each.name == EARLIER_BUILDS, _ORDER.get(each.role, 0)))
    return [_process_step(each) if _is_older(each, version) else _unordered_step(each) for each in ordered]


def _is_older(process: KnownProcess, version: str) -> bool:
    return not process.version or process.features != set(Feature) or is_newer(version, process.version)


def _unordered_step(process: KnownProcess) -> UpgradeStep:
    text = f"{process.name} has another build, and it is unknown which is newer. Use the newer one everywhere."
    return UpgradeStep(text, "threefold upgrade check")


def _process_step(process: KnownProcess) -> UpgradeStep:
    if process.name == EARLIER_BUILDS:
        text = f"An earlier build has run {process.role}. When no host has one any more, remove this entry."
        return UpgradeStep(text, f"threefold upgrade forget {shlex.quote(process.name)}")
    if process.role == COMMANDS:
        return UpgradeStep(f"Install this version on {process.host}, and register it there.", "threefold upgrade check")
    waits = _WAITS.get(process.role, "")
    where = f" on {process.host}" if process.host and not process.version else ""
    return UpgradeStep(f"Restart {process.name}{where} with this version.{waits}")


def postgresql_steps(seen: Situation, to_major: int) -> list[UpgradeStep]:
    """The remaining steps of an upgrade, if there are any; otherwise all steps to ``to_major``, or of a minor one."""
    last = _last_steps(seen)
    match seen.stage:
        case Stage.NOT_ACCEPTED if seen.primary and seen.primary.system_identifier in seen.stored.systems:
            text = "Start the newest cluster. Or stay with this earlier one, without the changes since it was replaced."
            return [UpgradeStep(text, "threefold upgrade accept --back"), *last]
        case Stage.NOT_ACCEPTED | Stage.ACCEPTED:
            return [_ACCEPT, *last]
        case Stage.READY:
            return last
        case _:
            major = to_major or seen.notice.to_major
            if not major and seen.stage is Stage.IDLE and seen.copy_ended:
                return [COPY_AGAIN, _FOLLOW]
            return list(_major_steps(seen, major) if major else _minor_steps(seen))


def dump_steps(seen: Situation, to_major: int) -> list[UpgradeStep]:
    """List what differs if a major upgrade is made by dump and restore. Empty once the new cluster is accepted."""
    major = to_major or seen.notice.to_major
    if not major or seen.stage in {Stage.ACCEPTED, Stage.READY}:
        return []
    if seen.stage is Stage.NOT_ACCEPTED:
        return [] if seen.predecessor else [_ACCEPT_DUMP]
    settings = seen.primary.settings if seen.primary else {}
    config, rules = (PurePosixPath(settings.get(each, "")).parent for each in ("config_file", "ident_file"))
    is_debians = config.parent.name.isdecimal() and str(config) != settings.get("data_directory")
    name = shlex.quote(config.name) if is_debians else "CLUSTER"
    command = f"pg_upgradecluster -v {major} {seen.stored.major or 'OLD'} {name}"
    if is_debians and seen.has_hook:
        steps = [UpgradeStep("Let Debian's tool create and fill the new cluster.", command), _ACCEPT]
    else:
        restore = UpgradeStep(
            "Set this variable for pg_upgradecluster, psql or pg_restore, and never for an application. Without it, "
            "their commits wait for Threefold, which does not confirm them. pg_upgradecluster creates the new cluster "
            "itself.",
            f"{WITHOUT_WAIT} {command}",
        )
        steps = [restore, _ACCEPT_DUMP]
    return [_COPY_SETTINGS, *steps] if is_debians and rules != config else steps


def _last_steps(seen: Situation) -> list[UpgradeStep]:
    return [_FINISH, _START, *([COPY_AGAIN, _FOLLOW] if seen.has_source else [])]


def _minor_steps(seen: Situation) -> Iterator[UpgradeStep]:
    if seen.stage is Stage.IDLE:
        yield UpgradeStep("Install the release on the hosts that recover, and restart a standby's PostgreSQL.")
        if not seen.stored.has_snapshot:
            yield UpgradeStep("Take a snapshot.", "threefold snapshot")
        yield UpgradeStep("Announce the stop. This pauses automatic fail-over.", "threefold upgrade begin")
    if manager := seen.primary and seen.primary.manager:
        yield UpgradeStep(
            f"Install the release on each node, and let {manager.tool} restart it. Leave Threefold running."
        )
    else:
        yield UpgradeStep("Install the release on the primary and restart it. Leave Threefold running.")
    yield _FINISH


def _major_steps(seen: Situation, major: int) -> Iterator[UpgradeStep]:
    primary = seen.primary
    yield UpgradeStep(
        f"Install PostgreSQL {major} on the primary's host and on those that recover. Take its current minor release: "
        "pg_upgrade can fail with one that was published before the old cluster's. Keep the old programs."
    )
    yield UpgradeStep("Create the new cluster, with the old one's locale and superuser.", _initdb(primary, major))
    where = f", in the configuration of {primary.manager.tool}" if primary and primary.manager else ""
    yield UpgradeStep(
        f"Give it the old cluster's pg_hba.conf and settings{where}. pg_upgrade copies neither, and without "
        "synchronous_standby_names saves do not wait for the stores.",
        settings=tuple(_setting(name, primary.settings[name]) for name in KEPT_SETTINGS) if primary else (),
    )
    if seen.stage is Stage.IDLE:
        yield UpgradeStep("Take a snapshot, so that going back is quick.", "threefold snapshot")
        yield UpgradeStep(
            "Announce the stop. This pauses automatic fail-over.", f"threefold upgrade begin --to {major}"
        )
    if seen.has_source:
        yield RELEASE_SOURCE
    yield UpgradeStep("Stop the applications, then the old cluster. Leave Threefold running.")
    yield UpgradeStep("Run pg_upgrade, and start the new cluster at the old one's address.")
    yield from (_ACCEPT, *_last_steps(seen))


def _initdb(primary: RunningCluster | None, major: int) -> str:
    if primary is None:
        return ""
    without = " --no-data-checksums" if major >= _CHECKSUMS_BY_DEFAULT else ""
    checksums = " --data-checksums" if primary.settings["data_checksums"] == "on" else without
    return f"initdb --wal-segsize={primary.segment_size >> 20}{checksums} -D NEW_FOLDER"


def _setting(name: str, value: str) -> str:
    quoted = value.replace("\\", "\\\\").replace("'", "''")
    return f"{name} = '{quoted}'"
