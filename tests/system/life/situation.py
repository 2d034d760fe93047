"""Models what the person knows: which site is meant to be production, what runs, and which steps are possible."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto

from tests.system.life.steps import CHANGES, Step

FIRST_STORES = ("S1", "S2", "S3")
_WITHOUT_QUORUM = {"work", "idle", "off", "destroy", "boot"}  # the steps of production while two stores are away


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


class Trouble(Enum):
    """The fault of a store that lasts until `return_store`."""

    AWAY = auto()
    FULL = auto()
    UNREADABLE_FILE = auto()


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
    has_old_settings: bool = False  # the stores, their access keys or the master key have changed without it
    image_has_old_settings: bool = False
    is_before_move: bool = False  # production has moved to another database system since this one's moment
    closed_stores: set[str] = field(default_factory=set)  # its settings lack these, or have revoked keys for them

    @property
    def online(self) -> bool:
        return self.running and not self.cut


@dataclass
class Situation:
    sites: dict[str, SiteState] = field(default_factory=dict)
    production: str = ""
    stores: list[str] = field(default_factory=lambda: list(FIRST_STORES))
    ssh_servers: set[str] = field(default_factory=set)  # the other stores are buckets
    troubles: dict[str, Trouble] = field(default_factory=dict)
    imaged_stores: set[str] = field(default_factory=set)
    is_recommended: bool = False  # two SSH servers, and a bucket that charges
    servers_keep: bool = False  # the SSH servers have threefold-sftp
    buckets_keep: bool = False  # the bucket of the recommended stores has versions
    limited: bool = True  # max_wait is set
    released: bool = False  # the released build runs, which cannot tell two primaries apart
    has_archive: bool = False
    has_moved: bool = False  # to another database system, by a dump
    has_desk: bool = False
    disasters: int = 0

    def having(self, *roles: Role) -> list[str]:
        return [name for name, site in self.sites.items() if site.role in roles and not site.destroyed]

    @property
    def healthy(self) -> bool:
        """Whether production can be protected."""
        return self.sites[self.production].online and not self.having(Role.RIVAL) and not self.lacks_quorum

    @property
    def away(self) -> set[str]:
        return {name for name, trouble in self.troubles.items() if trouble is Trouble.AWAY}

    @property
    def keeping(self) -> set[str]:
        """The stores that keep what is deleted."""
        return {name for name in self.stores if (self.servers_keep if name in self.ssh_servers else self.buckets_keep)}

    @property
    def lacks_quorum(self) -> bool:
        return len(self.away) > 1

    @property
    def maintained(self) -> list[str]:
        """The sites whose settings and keys the person keeps up to date."""
        return self.having(Role.PRODUCTION, Role.CANDIDATE, Role.UNFINISHED)

    def reads_stores(self, name: str) -> bool:
        """Whether a site can read two of the present stores."""
        site = self.sites[name]
        return site.online and len(set(self.stores) - self.away - site.closed_stores) > 1

    @property
    def leader_lives(self) -> bool:
        return any(self.sites[name].online for name in self.having(Role.PRODUCTION, Role.RIVAL))

    def allows(self, step: Step) -> bool:
        if step.verb == "begin" or not self.sites:
            return step.verb == "begin" and not self.sites
        if step.verb.endswith("_store"):
            return self._allows_at_store(step)
        site = self.sites.get(step.subject)
        if self.lacks_quorum and not (step.subject == self.production and step.verb in _WITHOUT_QUORUM):
            return False
        if step.verb == "survive_attack":
            return site is None and self._allows_attack(step)
        if not (self._allows_load(step) and self._allows_reuse(step)):
            return False
        if site is None or site.role is Role.UNFINISHED:
            return self._allows_at_new_site(step) and (site is None or step.verb == "recover")
        return not site.destroyed and site.role is not Role.STANDBY and self._allows_at_site(step, site)

    def _allows_at_store(self, step: Step) -> bool:
        """At most one store is faulty at a time, except that two can be away."""
        name = step.subject
        is_only_fault = self.healthy and self.troubles.keys() <= {name}
        is_new_fault = self.healthy and not (self.troubles or self.released)
        can_restart = not (self._paired or self.sites[self.production].lacks_files)
        can_be_second = len(self.away) == 1 and not (self._paired or self.released or self.has_desk)
        is_allowed = {
            "lose_store": name not in self.troubles and (not self.troubles or can_be_second),
            "return_store": name in self.troubles,
            "fill_store": is_new_fault,
            "litter_store": is_new_fault and can_restart,
            "empty_store": is_only_fault,
            "image_store": is_new_fault,
            "roll_back_store": is_only_fault and name in self.imaged_stores and (can_restart or not step.has("unseen")),
            "replace_store": is_only_fault and not (self._paired or self.released),
        }[step.verb]
        return name in self.stores and is_allowed

    def _allows_load(self, step: Step) -> bool:
        """Whether the step's options for a disaster under load fit. It strikes a protected production."""
        if not step.value("busy"):
            return not (step.value("lag") or step.value("lose"))
        strikes = step.verb == "failover" or (step.verb in {"off", "destroy"} and step.subject == self.production)
        has_stores = {*step.values("lag"), *step.values("lose")} <= set(self.stores)
        has_one_fault = len({*self.troubles, *step.values("lose")}) <= 1
        return strikes and self.healthy and has_stores and has_one_fault and not (self.released or self.has_desk)

    def _allows_attack(self, step: Step) -> bool:
        """Whether two stores that keep outlast the attack on a protected production."""
        lost = set(step.values("lose"))
        is_plain = not (self.troubles or self._paired or self.has_desk or self.sites[self.production].lacks_files)
        is_decided = not self.having(Role.CANDIDATE)
        return self.healthy and is_plain and is_decided and lost <= set(self.stores) and len(self.keeping - lost) > 1

    def _allows_reuse(self, step: Step) -> bool:
        """Whether a recovery can use the folder of the site that ``reuse=`` names. That site then exists no more."""
        if not step.value("reuse"):
            return True
        former = self.sites.get(step.value("reuse"))
        if former is None or former.destroyed or former.role not in {Role.PRODUCTION, Role.REPLACED}:
            return False
        is_plain = not (step.has("later") or step.has("sorts") or step.value("interrupt") or step.subject in self.sites)
        return is_plain and not (former.cut or former.lacks_files or self._paired or self.released or self.has_moved)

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
        can_go_back = site.is_before_move and site.role is Role.REPLACED and self.sites[self.production].destroyed
        can_change = leads and not (self.released or self.troubles or self._paired or site.lacks_files)
        return {
            **dict.fromkeys(CHANGES, can_change),
            "fill_stores": can_change and not self.ssh_servers,
            "overwrite": can_change and not self.buckets_keep,
            "unmount_disk": can_change and bool(self.ssh_servers),
            "connect_desk": can_change and len(self.sites) == 1 and not self.has_desk,
            "work": site.running and site.role not in {Role.REPLACED, Role.STALE} and (self.limited or leads),
            "damage": leads and not site.lacks_files,
            "idle": site.running,
            "snapshot": leads or (is_beside and site.online),
            "prune": leads or ((is_beside or site.role is Role.RIVAL) and site.online),
            "scrub": leads and not self.troubles,
            "drill": leads and (site.paired or not self._paired),  # a standby reports its lost partner as a disaster
            "undo": leads,
            "cut": not site.cut and (leads or site.role in {Role.REPLACED, Role.COPY}),
            "lose_slot": is_production and site.running and site.cut and self.limited,
            "reconnect": site.cut,
            "off": site.running and is_decided,
            "destroy": is_decided,
            "boot": not site.running and self._can_boot(site),
            "image": leads and not (site.paired or site.lacks_files),
            "roll_back": leads and site.has_image and not (site.paired or self.released),
            "protect": site.role is Role.CANDIDATE and not site.is_before_move,
            "rehearse": site.role is Role.CANDIDATE and self.healthy,
            "finish_files": leads and site.lacks_files,
            "take_over": can_replace
            and (can_go_back or not step.has("back"))
            and site.online
            and not site.paired
            and not self.having(Role.CANDIDATE),
            "retire": site.role is Role.REPLACED and site.online and self.healthy and not self._paired,
            "detach": site.role is Role.COPY and site.online and not site.has_old_settings,
            "failback": site.paired and site.role is Role.REPLACED and self.healthy and self._production_is_paired,
            "upgrade": leads and self.released,
        }.get(step.verb, False)

    def _can_boot(self, site: SiteState) -> bool:
        if site.role is not Role.CLONE:
            return True
        can_lead = not (self.sites[self.production].running or site.has_old_settings or site.is_before_move)
        return self.healthy or (can_lead and not self.having(Role.RIVAL, Role.CANDIDATE))

    @property
    def _paired(self) -> bool:
        return any(site.paired for site in self.sites.values())

    @property
    def _production_is_paired(self) -> bool:
        return self.sites[self.production].paired

    def apply(self, step: Step) -> None:
        if step.verb.endswith("_store"):
            self._change_store(step)
        elif step.verb == "survive_attack":
            self._begin_again(step.subject)
        else:
            site = self.sites.setdefault(step.subject, SiteState(Role.UNFINISHED))
            self._change_role(step, site)
            self._change_machine(step, site)
            self._change_settings(step, site)
            self.troubles |= dict.fromkeys(step.values("lose"), Trouble.AWAY)
        for name in self.having(Role.CANDIDATE, Role.UNFINISHED):
            self.sites[name].outdated |= self.leader_lives

    @property
    def next_store(self) -> str:
        return f"S{int(self.stores[-1][1:]) + 1}"

    def _begin_again(self, name: str) -> None:
        """Every machine with the old keys is given up. The new system names its stores as the first one did."""
        for site in self.sites.values():
            site.running = False
            site.destroyed = True
        self.sites[name] = SiteState(Role.CANDIDATE)
        self._make_production(name)
        self.ssh_servers = {new for new, old in zip(FIRST_STORES, self.stores, strict=True) if old in self.ssh_servers}
        self.stores = list(FIRST_STORES)
        self.imaged_stores = set()
        self.has_moved = False

    def _change_store(self, step: Step) -> None:
        name = step.subject
        self.troubles.pop(name, None)
        match step.verb:
            case "lose_store":
                self.troubles[name] = Trouble.AWAY
            case "fill_store":
                self.troubles[name] = Trouble.FULL
            case "litter_store" if step.has("unreadable"):
                self.troubles[name] = Trouble.UNREADABLE_FILE
            case "image_store":
                self.imaged_stores.add(name)
            case "empty_store" | "roll_back_store":
                self.imaged_stores.discard(name)
            case "replace_store":
                new = self.next_store
                self.stores = [*(each for each in self.stores if each != name), new]
                if name in self.ssh_servers:
                    self.ssh_servers = self.ssh_servers - {name} | {new}
                self._leave_behind(closed=[new])

    def _change_settings(self, step: Step, site: SiteState) -> None:
        match step.verb:
            case "rotate_keys":
                self._leave_behind(closed=self.stores)
            case "change_master_key":
                self._leave_behind(closed=[])
            case "image":
                site.image_has_old_settings = False
            case "take_over":
                site.has_old_settings = False
                site.closed_stores = set()

    def _leave_behind(self, closed: list[str]) -> None:
        """Notes a change that the images, and the sites that the person does not maintain, do not get."""
        for name, site in self.sites.items():
            site.image_has_old_settings = True
            if name not in self.maintained:
                site.has_old_settings = True
                site.closed_stores.update(closed)

    def _change_role(self, step: Step, site: SiteState) -> None:
        match step.verb:
            case "begin":
                self.limited = not step.has("forever")
                self.released = step.has("released")
                self.has_archive = step.has("archive")
                self.is_recommended = not (self.released or step.has("buckets") or step.has("sftp"))
                self.servers_keep = step.has("keeps")
                self.buckets_keep = step.has("versions") and self.is_recommended
                if self.is_recommended:
                    self.ssh_servers = {"S1", "S2"}
                elif step.has("sftp") and not self.released:
                    self.ssh_servers = {"S3"}
                self._make_production(step.subject)
            case "recover":
                site.role = Role.CANDIDATE
                site.lacks_files = step.has("later")
                site.outdated = False
                site.is_before_move = self.has_moved and bool(step.value("to") or step.has("pin"))
            case "take_over" if site.is_before_move and not step.has("back"):
                pass  # it is refused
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
            case "off" | "destroy" | "retire" | "clone" | "boot":
                site.running = step.verb == "boot"
                site.destroyed = step.verb in {"destroy", "retire"}
            case "image" | "roll_back":
                site.has_image = step.verb == "image"
            case "recover" if former := self.sites.get(step.value("reuse")):
                former.running = False
                former.destroyed = True
            case "move_by_dump":
                self.has_moved = True
                for each in self.having(*set(Role) - {Role.PRODUCTION, Role.UNFINISHED}):
                    self.sites[each].is_before_move = True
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
        self.sites[name].is_before_move = False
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
