"""Checks the sets of files in the settings, as far as this host can see them."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from threefold.health.requirements.file_set_check import LocalSet, check_path, check_queries, check_watches
from threefold.health.requirements.files_survey import FolderSurvey
from threefold.health.rules.files_condition import attack_id, fault_id
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput
from threefold.kernel.output.finding import Finding, Severity, Trait
from threefold.kernel.output.remedy import Command, Remedy
from threefold.protect.applications.acceptance import meaningless, quoted
from threefold.protect.components import Components
from threefold.protect.files.rows.lacking_files import lacking_file, read_lacking
from threefold.protect.files.wiring.files_rows import row_source
from threefold.protect.files.wiring.files_secrets import all_excluded, withheld
from threefold.protect.reports.files_beacon import AgentStatus, FilesProblemKind, SetStatus, find_agent
from threefold.settings.file_paths import path_at
from threefold.settings.sections.files_section import FileSet
from threefold.settings.sections.sections import Settings

_COPY_THE_KEY: Final = Remedy("delete it from [system], or copy the key from the hint of ", Command("status").quoted)


async def check_files(parts: Components, dsn: str | None, site: str) -> list[Finding]:
    """Check each set of [[files]] for `threefold check`, and return the findings.

    ``dsn`` is the primary's, if it answers. ``site`` is the active site.
    """
    sets = parts.settings.files
    checked = await asyncio.gather(*(_check_set(parts, each, dsn, site) for each in sets))
    watches = check_watches([seen for each, (_, seen) in zip(sets, checked, strict=True) if seen and each.wait])
    unused = (
        Finding(
            f"accept-unused/{each}",
            Severity.WARNING,
            f"{quoted(each)} names no kind of gap, or no set",
            _COPY_THE_KEY,
            subject="accept",
        )
        for each in meaningless(parts.settings.system.accept, [files.name for files in sets])
    )
    return [*(finding for findings, _ in checked for finding in findings), *watches, *unused]


async def _check_set(
    parts: Components, files: FileSet, dsn: str | None, site: str
) -> tuple[list[Finding], tuple[FolderSurvey, SetStatus | None] | None]:
    settings = parts.settings
    name = f"files {files.name}"
    agent, _ = await find_agent(parts.stores, parts.keyring, files.standby)
    agent = agent if agent and agent.state == "running" else None
    status = next((each for each in agent.sets if each.name == files.name), None) if agent else None
    root = _root(settings, site, files)
    survey = None
    if (reason := _not_here(files, agent)) or root is None:
        findings = [
            Finding(
                f"files-path/{files.name}",
                Severity.OK,
                reason or f"not checked here: these settings lack its path at {site}",
                subject=name,
                traits=() if files.is_bucket else (Trait.LIMIT,),
            )
        ]
    else:
        waits = files.wait and settings.source is None
        exclude = all_excluded(settings, files, root)
        secret = tuple(withheld(settings, files, root))
        local = LocalSet(
            name=files.name,
            root=root,
            exclude=exclude,
            waits=waits,
            servers=_server_folders(settings),
            withheld=secret,
            owners=files.owners,
        )
        local = replace(
            local, follow=files.follow, accept=settings.system.accept, others=_others(settings, site, files)
        )
        findings, survey = await check_path(local, parts.clock)
    if agent and status:
        findings += [
            Finding(
                attack_id(files.name) if each.kind == FilesProblemKind.ENCRYPTED else fault_id(files.name, each.kind),
                Severity.WARNING,
                f"the agent on {agent.host} reported: {each.cause}",
                each.remedy,
                subject=name,
            )
            for each in status.problems
            if not (survey and survey.complete and each.kind == FilesProblemKind.LINK_OUT)  # the survey has named them
        ]
    if dsn and (rows := row_source(files, settings)):
        here = root if survey else None
        lacking = read_lacking(lacking_file(settings.folder, settings.system.name, files.name))
        findings += await check_queries(files.name, rows, dsn, here, files.follow, lacking)
    return findings, (survey, status) if survey else None


def _root(settings: Settings, site: str, files: FileSet) -> Path | None:
    with suppress(BadInput):
        return next((Path(path_at(settings, each, files)) for each in settings.sites() if each.name == site), None)
    return None


def _others(settings: Settings, site: str, files: FileSet) -> tuple[Path, ...]:
    """The paths of the other sets that the same agent stores."""
    sets = (each for each in settings.files if each is not files and each.standby == files.standby)
    return tuple(filter(None, (_root(settings, site, each) for each in sets if not each.is_bucket)))


def _not_here(files: FileSet, agent: AgentStatus | None) -> str:
    if files.is_bucket:
        return "a bucket, which the agent scans; `threefold status` shows whether it can"
    if agent is not None and agent.host != socket.gethostname():
        return f"not checked here: the agent last ran on {agent.host}, where `threefold check` can see the files"
    return ""


def _server_folders(settings: Settings) -> dict[Path, str]:
    data = {site.data_dir: "a data folder of PostgreSQL" for site in settings.sites() if site.data_dir}
    return data | {
        settings.folder / local_files.STORAGE / each.name: "the folder of a Threefold store" for each in settings.store
    }
