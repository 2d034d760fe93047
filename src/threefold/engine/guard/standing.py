"""Decides whether the guard may stand in for a primary, from what its site has learnt of the stores. Pure.

A deposed primary is held only because its commits wait. So the guard refuses a primary that a switch or a recovery is
known to have replaced. It also refuses a limit that the stores have not recorded: a recovery could not warn of it.
Knowledge stays valid while the stores do not answer, which is when the guard is needed.
"""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class Standing:
    """What the stores have said. ``allowed``: they have recorded the limit; else ``obstacle`` may say why not.

    ``dsn``: of the active site, without the password; "": that of [system]. ``system``, ``timeline`` and ``epoch``:
    of the log's newest leader, 0 if there is none. After a switch, ``timeline`` is the lowest that the new primary has.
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
        """Take over the news. A stalled leader can overwrite the beacon, so the log of an older epoch is ignored."""
        outdated = news.system in {0, self.system} and (news.epoch, news.timeline) < (self.epoch, self.timeline)
        return replace(news, system=self.system, timeline=self.timeline, epoch=self.epoch) if outdated else news

    def deposed(self, system: int, timeline: int) -> str:
        """Why this server must not confirm commits; "" if nothing speaks against it."""
        if self.under_way:
            return "a switch to another site is under way"
        if self.system not in {0, system}:
            return "the server is another database system than the protected one"
        if timeline < self.timeline:
            successor = f"site {self.site}" if self.switch else "a recovered or promoted server"
            return f"{successor} has taken over from this primary"
        return ""

    def refusal(self, system: int, timeline: int, *, asked: bool) -> str:
        """Why the guard must not stand in; "" if it may. ``asked``: a person has decided to go on."""
        unrecorded = "" if self.allowed or asked else self.obstacle or "the stores have not recorded the limit yet"
        return self.deposed(system, timeline) or unrecorded
