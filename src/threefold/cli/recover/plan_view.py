"""Shows the plan of `threefold recover FILE`, and asks whether to go on."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from rich.markup import escape

from threefold.cli.init.prompts import dialogue_of_process, wrapped
from threefold.cli.recover.options import RecoverOptions
from threefold.cli.shared.terminal_format import moment
from threefold.features.drill.stored_estimate import plan_estimate
from threefold.host.init.after_attack_steps import is_attacked
from threefold.host.recovering.machine_plan import MachinePlan
from threefold.kernel.errors import Refused
from threefold.kernel.machine.machine_id import this_machine
from threefold.kernel.output.words import together
from threefold.kernel.parsing.time_text import iso_milliseconds
from threefold.recover.estimate.current_estimate import RecoveryOutlook
from threefold.recover.sheet.printed import file_sets
from threefold.settings.sections.sections import Settings

_TAKE_OVER: Final = "Type 'take over' to replace production, or press Enter to leave it"


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanView:
    """The plan as a person sees it.

    ``read`` names the stores that have answered, and is empty in a repeated run. ``protection`` says how the database
    is protected again, or why not. ``into`` is None for a database that `threefold up` runs in the folder.
    """

    given: RecoverOptions
    settings: Settings
    plan: MachinePlan
    into: Path | None
    port: int
    read: Sequence[str]
    protection: str
    starts_application: bool
    estimate: RecoveryOutlook | None

    def facts(self) -> dict[str, Any]:
        """Return the plan's JSON fields."""
        plan = self.plan
        return {
            "name": self.settings.system.name,
            "folder": self.settings.folder,
            "into": self.into,
            "port": self.port,
            "files": [{"name": name, "path": path} for name, path in self._sets],
            "stores_read": list(self.read),
            "attack": is_attacked(self.settings),
            "production_is_alive": plan.is_alive,
            "install": [asdict(each) for each in plan.packages],
            "stop": [*plan.services, *(each.unit for each in plan.clusters)],
            "missing_users": list(plan.missing_users),
            "estimated_seconds": self.estimate.seconds.total if self.estimate else None,
        }

    def lines(self) -> list[str]:
        """Return the plan's text, with markup."""
        lines = [f"The plan to recover [bold]{self.settings.system.name}[/] on this machine:", ""]
        lines += [escape(wrapped(text, label)) for label, text in self._rows()]
        lines += [f"\n[yellow]{escape(wrapped(each, '! ', 2))}[/]" for each in self._warnings()]
        return [*lines, ""]

    @property
    def _sets(self) -> Sequence[tuple[str, str]]:
        return () if self.given.no_files else file_sets(self.settings)

    def _rows(self) -> Iterator[tuple[str, str]]:
        plan = self.plan
        if leader := plan.leader:
            yield "old server", f"{leader.host}, last heard at {moment(datetime.fromisoformat(leader.at))}"
        if self.read:
            unread = [each.name for each in self.settings.store if each.name not in self.read]
            yield "stores", f"from {together(self.read)}" + (f", without {together(unread)}" if unread else "")
        yield from self._attack_rows()
        if plan.packages:
            yield "install", f"{together([each.what for each in plan.packages])}, with apt"
        for service in plan.services:
            yield "stop", f"{service}" + (", and start it at the end" if self.starts_application else "")
        for cluster in plan.clusters:
            yield "stop", f"{cluster}, which has the port, also for later boots; its data stays"
        state = "the newest state" if self.given.target_text == "latest" else f"as of {self.given.target_text}"
        yield "database", f"{state}, into {self.into or self.settings.folder}, on port {self.port}"
        for name, path in self._sets:
            yield "files", f"{name}: {path}" if path.startswith("/") else f"{name}: into a folder next to the database"
        if self.into and any(Path(path).exists() for _, path in self._sets):
            yield "", f"a different file that is in the way is moved to {self.into}.replaced"
        yield "settings", str(self.settings.folder)
        yield "protection", self.protection
        if self.estimate:
            yield "time", plan_estimate(self.estimate)

    def _attack_rows(self) -> Iterator[tuple[str, str]]:
        if as_of := self.settings.system.as_of:
            yield "attack", f"the stores are read as they were at {iso_milliseconds(as_of)}"
        elif is_attacked(self.settings):
            yield "attack", "the old keys count as stolen. If there was no attack, add --no-attack"

    def _warnings(self) -> Iterator[str]:
        plan = self.plan
        if self.given.target_text != "latest":
            yield f"What was saved after {self.given.target_text} is left out. The stores keep it for a later look."
        if plan.needs_repository:
            yield (
                f"This system's lists of packages have no PostgreSQL {plan.server.major}. If an update does not add "
                "it, this command stops before the recovery, and prints how to add PostgreSQL's own repository."
            )
        if plan.missing_users:
            yield (
                f"This machine has no user {together(plan.missing_users)}, who owned the files. Install the "
                "application first, or it may be unable to use them."
            )
        if plan.is_alive:
            yield (
                "Production is alive: the old server still saves, so switch it off first. If this machine takes over "
                "all the same, the old server stops confirming saves, and its newer changes are not brought here."
            )
        elif is_attacked(self.settings):
            yield "Keep the attacked server off, and use nothing from it."
        else:
            yield "The old server has to stay off, or cut off from its users. If it was attacked, add --attack."


def ask_consent(view: PlanView) -> None:
    """Show the plan, and return if the user agrees. Raises Refused.

    --yes agrees only to a plan that harms no other database. To replace a living production takes more than a yes.
    """
    given, plan = view.given, view.plan
    if given.output.as_json:
        given.output.line("plan", view.facts())
    elif not (given.quiet and given.yes):
        given.output.report({}, *view.lines())
    dialogue = dialogue_of_process()
    asks = dialogue.interactive and not (given.yes or given.as_json)
    in_use = next((each for each in plan.clusters if not each.is_empty), None)
    is_here = plan.leader is not None and plan.leader.machine == this_machine()
    if plan.is_alive and not given.take_over and (is_here or not asks or dialogue.ask(_TAKE_OVER) != "take over"):
        raise Refused(
            "production is alive; nothing was changed",
            hint="switch the old server off, and repeat this command; or add --take-over. To rehearse instead: "
            "threefold drill run --recovery-file FILE",
        )
    if plan.is_alive and asks and not given.take_over:
        return
    if in_use and not asks:
        raise Refused(
            f"{in_use} has port {view.port}, and has data; nothing was changed",
            hint=f"choose another port with --port, or stop that cluster:  {in_use.retire_command}",
        )
    if not (asks or given.yes):
        raise Refused("the plan needs your consent; nothing was changed", hint="add --yes, or use a terminal")
    while asks and (answer := dialogue.ask("Go on? [y/n]").lower()) not in {"y", "yes"}:
        if answer in {"n", "no"}:
            raise Refused("you have not agreed; nothing was changed")
