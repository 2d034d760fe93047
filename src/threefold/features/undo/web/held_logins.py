"""Keeps a typed login in memory between a preview and its apply, apart from the jobs and their JSON."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from threefold.features.undo.role_login import RoleLogin
from threefold.kernel.clock import Clock

LOGIN_LIFETIME_S: Final = 600.0


@dataclass(slots=True)
class _Held:
    """One typed login, when it was last used, and the ids of the jobs that may use it."""

    login: RoleLogin
    last_used: float
    jobs: set[str]


class HeldLogins:
    """The database logins that users have typed, kept in memory for the jobs that may use them.

    A login belongs to the job for which it was typed, and to the jobs that continue it. Other requests cannot use it,
    because only the browser or the program that started a job knows the job's id.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._held: list[_Held] = []

    def add(self, job_id: str, login: RoleLogin) -> None:
        """Keep a login that was typed for the job ``job_id``."""
        self._held.append(_Held(login, self._clock.monotonic(), {job_id}))

    def share(self, earlier_id: str, job_id: str) -> None:
        """Let a job use the login of an earlier one, if that still has one."""
        if held := self._find(earlier_id):
            held.jobs.add(job_id)

    def use(self, job_id: str) -> RoleLogin | None:
        """Return the job's login, or None if it has none, and let the login's lifetime begin again."""
        if held := self._find(job_id):
            held.last_used = self._clock.monotonic()
        return held.login if held else None

    def drop(self, job_id: str) -> None:
        """Drop the job's login, also for the jobs that share it."""
        self._held = [each for each in self._held if job_id not in each.jobs]

    def drop_idle(self, running: set[str]) -> None:
        """Drop the logins that no job has used for `LOGIN_LIFETIME_S`, except those of the ``running`` jobs."""
        now = self._clock.monotonic()
        self._held = [each for each in self._held if each.jobs & running or now - each.last_used < LOGIN_LIFETIME_S]

    def _find(self, job_id: str) -> _Held | None:
        """Return the held login that the job may use, or None, without extending its lifetime."""
        return next((each for each in self._held if job_id in each.jobs), None)
