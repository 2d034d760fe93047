"""Models what the person knows: which site is meant to be production, what runs, and which steps are possible."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto

from tests.system.life.steps import CHANGES, SFTP_STORE, Step


class Role(Enum):
    PRODUCTION = auto()
    UNFINISHED = auto()  # its recovery was interrupted
    CANDIDATE = auto()  # recovered, and not protected yet
    REHEARSAL = auto()  # recovered, and refused by `up`
    REPLACED = auto()
    CLONE = auto()  # has not booted yet
    COPY = auto()  # a clone that has met production
    RIVAL = auto()  # a clone that has booted while production was down, and so looks like production
    STALE = auto()  # a clone of a former production, or a former rival: it may count as replaced or as a copy
    DETACHED = auto()
    STANDBY = auto()


@dataclass
class SiteState:
    role: Role
    running: bool = True
    cut: bool = False
    destroyed: bool = False
    has_image: bool = False
    lacks_files: bool = False  # its recovery with --files-later has not ended
    paired: bool = False  # its settings have the addresses of two sites
    outdated: bool = False  # another site may have led since this one's recovery began

    @property
    def online(self) -> bool:
        return self.running and not self.cut


@dataclass
class Situation:
    sites: dict[str, SiteState] = field(default_factory=dict)
    production: str = ""
    stores: list[str] = field(default_factory=lambda: ["S1", "S2", "S3"])
    lost_store: str = ""
    limited: bool = True  # max_wait is set
    released: bool = False  # the released build runs, which cannot tell two primaries apart
    has_archive: bool = False
    has_sftp: bool = False
    has_desk: bool = False
    disasters: int = 0

    def having(self, *roles: Role) -> list[str]:
        return [name for name, site in self.sites.items() if site.role in roles and not site.destroyed]

    @property
    def healthy(self) -> bool:
        """Whether production can be protected."""
        return self.sites[self.production].online and not self.having(Role.RIVAL)

    @property
    def leader_lives(self) -> bool:
        return any(self.sites[name].online for name in self.having(Role.PRODUCTION, Role.RIVAL))

    def allows(self, step: Step) -> bool:
        if step.verb == "begin" or not self.sites:
            return step.verb == "begin" and not self.sites
        if step.verb.endswith("_store"):
            return self._allows_at_store(step)
        site = self.sites.get(step.subject)
        if site is None or site.role is Role.UNFINISHED:
            return self._allows_at_new_site(step) and (site is None or step.verb == "recover")
        return not site.destroyed and site.role is not Role.STANDBY and self._allows_at_site(step, site)

    def _allows_at_store(self, step: Step) -> bool:
        """At most one store is faulty at a time."""
        can_fail = step.subject in self.stores and self.lost_store in {"", step.subject} and self.healthy
        can_replace = can_fail and not self._paired and not (self.has_sftp and step.subject == SFTP_STORE)
        return {
            "lose_store": can_fail and not self.lost_store,
            "return_store": step.subject == self.lost_store,
            "empty_store": can_fail,
            "replace_store": can_replace and sum(site.running for site in self.sites.values()) == 1,
        }[step.verb]

    def _allows_at_new_site(self, step: Step) -> bool:
        production = self.sites[self.production]
        is_plain = self.healthy and not (self.released or production.paired or production.lacks_files)
        can_recover = not self.having(Role.CANDIDATE) and (production.destroyed or not self.released)
        return {
            "recover": can_recover and (self.has_archive or not step.has("later")),
            "begin_recovery": not self.released,
            "clone": is_plain,
            "failover": is_plain and not self._paired and not self.having(Role.CANDIDATE),
        }.get(step.verb, False)

    def _allows_at_site(self, step: Step, site: SiteState) -> bool:
        is_production = site.role is Role.PRODUCTION
        leads = is_production and self.healthy
        is_beside = site.role in {Role.REPLACED, Role.COPY, Role.STALE}
        is_decided = site.role not in {Role.CANDIDATE, Role.RIVAL}
        is_contested = is_production and bool(self.having(Role.RIVAL))
        can_replace = is_beside or is_contested
        can_change = leads and not (self.released or self.lost_store or self._paired or site.lacks_files)
        return {
            **dict.fromkeys(CHANGES, can_change),
            **dict.fromkeys(("overwrite", "fill_stores"), can_change and not self.has_sftp),
            "unmount_disk": can_change and self.has_sftp,
            "connect_desk": can_change and len(self.sites) == 1 and not self.has_desk,
            "work": site.running and site.role not in {Role.REPLACED, Role.STALE} and (self.limited or leads),
            "damage": leads and not site.lacks_files,
            "idle": site.running,
            "snapshot": leads or (is_beside and site.online),
            "prune": leads or ((is_beside or site.role is Role.RIVAL) and site.online),
            "scrub": leads and not self.lost_store,
            "drill": leads,
            "undo": leads,
            "cut": not site.cut and (leads or site.role in {Role.REPLACED, Role.COPY}),
            "lose_slot": is_production and site.running and site.cut and self.limited,
            "reconnect": site.cut,
            "off": site.running and is_decided,
            "destroy": is_decided,
            "boot": not site.running and self._can_boot(site),
            "image": leads and not (site.paired or site.lacks_files),
            "roll_back": leads and site.has_image and not (site.paired or self.released),
            "protect": site.role is Role.CANDIDATE,
            "rehearse": site.role is Role.CANDIDATE and self.healthy,
            "finish_files": leads and site.lacks_files,
            "take_over": can_replace and site.online and not site.paired and not self.having(Role.CANDIDATE),
            "detach": site.role is Role.COPY and site.online,
            "failback": site.paired and site.role is Role.REPLACED and self.healthy and self._production_is_paired,
            "upgrade": leads and self.released,
        }.get(step.verb, False)

    def _can_boot(self, site: SiteState) -> bool:
        if site.role is not Role.CLONE:
            return True
        is_down = not self.sites[self.production].running
        return self.healthy or (is_down and not self.having(Role.RIVAL, Role.CANDIDATE))

    @property
    def _paired(self) -> bool:
        return any(site.paired for site in self.sites.values())

    @property
    def _production_is_paired(self) -> bool:
        return self.sites[self.production].paired

    def apply(self, step: Step) -> None:
        if step.verb.endswith("_store"):
            self.lost_store = step.subject if step.verb == "lose_store" else ""
            if step.verb == "replace_store":
                self.stores = [*(each for each in self.stores if each != step.subject), self.next_store]
        else:
            site = self.sites.setdefault(step.subject, SiteState(Role.UNFINISHED))
            self._change_role(step, site)
            self._change_machine(step, site)
        for name in self.having(Role.CANDIDATE, Role.UNFINISHED):
            self.sites[name].outdated |= self.leader_lives

    @property
    def next_store(self) -> str:
        return f"S{int(self.stores[-1][1:]) + 1}"

    def _change_role(self, step: Step, site: SiteState) -> None:
        match step.verb:
            case "begin":
                self.limited = not step.has("forever")
                self.released = step.has("released")
                self.has_archive = step.has("archive")
                self.has_sftp = step.has("sftp") and not self.released
                self._make_production(step.subject)
            case "recover":
                site.role = Role.CANDIDATE
                site.lacks_files = step.has("later")
                site.outdated = False
            case "protect" | "take_over":
                self.disasters += step.verb == "protect"
                self._make_production(step.subject)
            case "failover" | "failback":
                self._switch(step, site)
            case "boot" if site.role is Role.CLONE:
                site.role = Role.COPY if self.healthy else Role.RIVAL
            case "rehearse" | "clone" | "detach":
                site.role = {"rehearse": Role.REHEARSAL, "clone": Role.CLONE, "detach": Role.DETACHED}[step.verb]

    def _change_machine(self, step: Step, site: SiteState) -> None:
        match step.verb:
            case "cut" | "reconnect":
                site.cut = step.verb == "cut"
            case "off" | "destroy" | "clone" | "boot":
                site.running = step.verb == "boot"
                site.destroyed = step.verb == "destroy"
            case "image" | "roll_back":
                site.has_image = step.verb == "image"
            case "finish_files":
                site.lacks_files = False
            case "connect_desk":
                self.has_desk = True
            case "upgrade":
                self.released = False

    def _switch(self, step: Step, site: SiteState) -> None:
        former = self.sites[self.production]
        self._make_production(step.subject)
        former.paired = site.paired = site.running = True
        site.cut = False
        if step.verb == "failback":
            former.role = Role.STANDBY
        else:
            former.running = False
            self.disasters += 1

    def _make_production(self, name: str) -> None:
        for site in self.sites.values():
            site.has_image = False
            if site.role is Role.PRODUCTION:
                site.role = Role.REPLACED
            elif site.role in {Role.CLONE, Role.COPY, Role.RIVAL}:
                site.role = Role.STALE
        self.sites[name].role = Role.PRODUCTION
        self.production = name


def possible(steps: Iterable[Step]) -> list[Step]:
    """Leaves out each step that the steps before it make impossible."""
    situation = Situation()
    kept = []
    for step in steps:
        if situation.allows(step):
            situation.apply(step)
            kept.append(step)
    return kept
