"""The files that were restored for a download. They hold personal data, so they are kept for a short time."""

from __future__ import annotations

import asyncio
import shutil
import stat
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from threefold.features.console.console_state import RunningConsole
from threefold.features.console.jobs.job_record import ConsoleJob, load_job

KEPT_S: Final = 3600.0
FOLDER: Final = "restored"  # in the job's folder
_CHECK_INTERVAL_S: Final = 60.0


def restored_file(job: ConsoleJob) -> Path | None:
    """Return the file that a job has restored, or None unless the job is done and the file is still there."""
    end = job.end()
    with suppress(OSError):
        for each in (job.folder / FOLDER).iterdir() if end and end.state == "done" else ():
            if stat.S_ISREG(each.lstat().st_mode):
                return each
    return None


def remove_restored(job: ConsoleJob) -> None:
    """Delete what a job has restored, if it is still there. Raises OSError."""
    with suppress(FileNotFoundError):
        shutil.rmtree(job.folder / FOLDER)


def restored_folders(console_folder: Path) -> list[Path]:
    return list(console_folder.glob(f"jobs/*/*/{FOLDER}"))


def remove_expired(console_folder: Path, now: datetime) -> None:
    for folder in restored_folders(console_folder):
        job = load_job(folder.parent)
        if job and (end := job.end()) and (now - datetime.fromisoformat(end.at)).total_seconds() >= KEPT_S:
            remove_restored(job)


async def keep_removing_expired(console: RunningConsole) -> None:
    while True:
        await asyncio.to_thread(remove_expired, console.folder, console.clock.now())
        await console.clock.sleep(_CHECK_INTERVAL_S)
