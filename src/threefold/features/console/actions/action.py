"""The interface of an action: a command that the operator starts from a preview, as a job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from threefold.features.console.console_visit import Visit
from threefold.features.console.jobs.job_record import ConsoleJob
from threefold.kernel.errors import ThreefoldError

Fields = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Preview:
    """What a page says before an action. The texts are sentences, in which `backticks` mark code.

    ``arguments``: of `threefold`, without --json and --config. If they differ when the button is pressed, the preview
    is shown again. ``fields``: what the button sends, such as a relative time as an absolute one. ``facts``: JSON for
    templates/previews/ACTION.html and ACTION-first.html, which are optional, and for the job.
    ``refusal``: why it cannot start now.
    ``agreed``: what else must be unchanged when the button is pressed. ``consent``: the label of a box that the
    operator must tick, if the action can lose saved work.
    """

    title: str
    button: str
    arguments: Sequence[str]
    happens: Sequence[str]
    takes: str
    loses: str = "Nothing."
    warnings: Sequence[str] = ()
    needs_name: bool = False
    refusal: ThreefoldError | None = None
    fields: Fields = field(default_factory=dict)
    facts: Mapping[str, Any] = field(default_factory=dict)
    costs: str = ""
    agreed: object = None
    consent: str = ""


@dataclass(frozen=True, slots=True)
class ConsoleAction:
    """An operation that the console offers: it is previewed, and then runs as a job.

    ``prepare`` changes nothing. It receives the form's fields; ``job`` is the id that the job will have.

    - ``page`` is the path of the page that the action belongs to. Its result is shown by templates/results/NAME.html.
    - ``clean_up`` runs without the console, after the command has ended in any way but success. It can run twice.
    - With ``runs_to_end``, neither the operator nor the console's end stops the command.
    - Actions of one ``group`` run one at a time in a system. The default is the action's own name.
    - ``frees_group`` is the step from which a running job no longer blocks its group.
    """

    name: str
    page: str
    prepare: Callable[[Visit, Fields], Awaitable[Preview]]
    clean_up: Callable[[ConsoleJob], None] | None = None
    runs_to_end: bool = False
    group: str = ""
    frees_group: str = ""

    def blocks_group(self, job: ConsoleJob) -> bool:
        """Decide whether a running job of this action still keeps other jobs of its group from starting."""
        return all(step.get("step") != self.frees_group for step in job.output().steps)
