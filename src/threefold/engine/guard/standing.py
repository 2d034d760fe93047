"""Decides whether the guard may stand in for a primary, from what its site has learnt of the stores. Pure.

A deposed primary is held only because its commits wait. So the guard refuses a primary that a switch or a recovery is
known to have replaced. It also refuses a limit that the stores have not recorded: a recovery could not warn of it.
Knowledge stays valid while the stores do not answer, which is when the guard is needed.
"""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class Standing:
    """What the stores have last said about whether the guard may act, and for which primary.

    ``allowed`` means that the stores have recorded the limit; otherwise ``obstacle`` may say why not. ``dsn`` is that
    of the active site, without the password; "" means that of [system]. ``system``, ``timeline`` and ``epoch`` are
    those of the log's newest leader, and 0 if there is none. After a switch, ``timeline`` is the lowest that the new
    primary can have.
    """

    allowed: bool = False
    obstacle: str = ""
    site: str = ""
    dsn: str = ""
    switch: int = 0
    under_way: bool = False
    system: int = 0
    timeline: int = 0
    epoch: int = 0

    def updated(self, news: Standing) -> Standing:
        """Return the standing after ``news`` from the stores, without going back to an older leader.

        A stalled leader can overwrite the beacon. So if the news has an older epoch or timeline, the known system,
        timeline and epoch are kept.
        """
        outdated = news.system in {0, self.system} and (news.epoch, news.timeline) < (self.epoch, self.timeline)
        return replace(news, system=self.system, timeline=self.timeline, epoch=self.epoch) if outdated else news

    def deposed(self, system: int, timeline: int) -> str:
        """Return why the server with this system identifier and timeline must not act as the primary.

        The guard must not confirm commits for such a server. Returns "" if nothing speaks against it.
        """
        if self.under_way:
            return "a switch to another site is under way"
        if self.system not in {0, system}:
            return "the server is another database system than the protected one"
        if timeline < self.timeline:
            successor = f"site {self.site}" if self.switch else "a recovered or promoted server"
            return f"{successor} has taken over from this primary"
        return ""

    def refusal(self, system: int, timeline: int, *, asked: bool) -> str:
        """Return why the guard must not stand in for this server, or "" if it may.

        ``asked`` means that a person has decided to go on, so that the limit need not be recorded in the stores.
        """
        unrecorded = "" if self.allowed or asked else self.obstacle or "the stores have not recorded the limit yet"
        return self.deposed(system, timeline) or unrecorded
