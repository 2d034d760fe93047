"""The navigation menu of each role. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from threefold_crm.model.permissions import Actor, UserRole


@dataclass(frozen=True, slots=True)
class MenuItem:
    """A menu entry. ``current``: it is marked, because it contains the page shown.

    ``alone``: only its exact path marks it, because the paths below it have entries of their own.
    """

    label: str
    href: str
    icon: str
    current: bool = False
    alone: bool = False

    def seen_from(self, path: str) -> MenuItem:
        under = self.href != "/" and not self.alone and path.startswith(self.href + "/")
        return replace(self, current=path == self.href or under)


Groups = Sequence[tuple[str, Sequence[MenuItem]]]  # each with its title


@dataclass(frozen=True, slots=True)
class Menu:
    """The entries that are always visible (``main``), and those under the entry More."""

    main: Groups
    more: Groups

    @property
    def items(self) -> list[MenuItem]:
        return [item for _, items in (*self.main, *self.more) for item in items]

    @property
    def current_in_more(self) -> MenuItem | None:
        return next((item for _, items in self.more for item in items if item.current), None)


_CUSTOMER = (
    MenuItem("My issues", "/", "home"),
    MenuItem("Report", "/report", "plus"),
    MenuItem("Products", "/products", "box"),
    MenuItem("Me", "/me", "user"),
)
_EMPLOYEE = (
    (
        "",
        (
            MenuItem("Queue", "/queue", "inbox"),
            MenuItem("Incoming mail", "/mail/incoming", "mail"),
            MenuItem("Take a call", "/call", "call"),
            MenuItem("Board", "/board", "board"),
            MenuItem("Tasks", "/records/tasks", "task"),
            MenuItem("Numbers", "/numbers", "chart"),
        ),
    ),
    (
        "Records",
        (
            MenuItem("Contacts", "/records/contacts", "people"),
            MenuItem("Accounts", "/records/accounts", "building"),
            MenuItem("Issues", "/records/queries", "question"),
            MenuItem("Import", "/import", "import"),
        ),
    ),
    ("Disaster", (MenuItem("Plan", "/plan", "shield"), MenuItem("Incidents", "/incidents", "alert"))),
)
_EMPLOYEE_MORE = (
    ("Sales", (MenuItem("Deals", "/records/deals", "deal"), MenuItem("Products", "/records/products", "box"))),
    (
        "Tools",
        (
            MenuItem("Outgoing mail", "/mail/outgoing", "send"),
            MenuItem("Saved replies", "/replies", "chat"),
            MenuItem("Duplicates", "/duplicates", "merge"),
            MenuItem("Bulk changes", "/batches", "history"),
            MenuItem("Recycle bin", "/bin", "trash"),
            MenuItem("Received while the system was down", "/intake", "clock"),
        ),
    ),
)
_ADMINISTRATOR_MORE = (
    (
        "Administration",
        (
            MenuItem("Overview", "/admin", "settings", alone=True),
            MenuItem("People", "/admin/people", "user"),
            MenuItem("Teams", "/admin/teams", "people"),
            MenuItem("Service levels", "/admin/policies", "clock"),
            MenuItem("Webhooks", "/admin/webhooks", "hook"),
            MenuItem("Settings", "/admin/settings", "settings"),
            MenuItem("Audit", "/admin/audit", "shield"),
            MenuItem("Take back", "/admin/take-back", "undo"),
            MenuItem("Read-only", "/admin/read-only", "eye"),
        ),
    ),
)
# An emergency desk shows only what the day needs.
_DESK = (
    (
        "",
        (
            MenuItem("Emergency desk", "/desk", "home", alone=True),
            MenuItem("Incidents", "/incidents", "alert"),
            MenuItem("Plan", "/plan", "shield"),
            MenuItem("Take a call", "/call", "call"),
            MenuItem("Queue", "/queue", "inbox"),
            MenuItem("Issues", "/records/queries", "question"),
            MenuItem("Contacts", "/records/contacts", "people"),
        ),
    ),
)
_DESK_MORE = frozenset(
    {
        *("/records/tasks", "/mail/incoming", "/mail/outgoing", "/bin", "/intake"),
        *("/admin/people", "/admin/policies", "/admin/settings", "/admin/audit", "/admin/read-only"),
    }
)


def menu_of(actor: Actor, path: str, *, is_desk: bool = False, has_mailbox: bool = True) -> Menu:
    """The menu of a user, with the current entry marked."""
    path = path.replace("/records/requests", "/records/queries")  # both lists of issues have one entry

    def marked(groups: Groups) -> Groups:
        return [(title, [item.seen_from(path) for item in items]) for title, items in groups]

    if actor.role is UserRole.CUSTOMER:
        return Menu(marked([("", _CUSTOMER)]), ())
    whole = Menu(marked(_EMPLOYEE), marked(_EMPLOYEE_MORE + (_ADMINISTRATOR_MORE if actor.is_administrator else ())))
    if is_desk:
        offered = _DESK_MORE if has_mailbox else _DESK_MORE - {"/mail/incoming"}
        tools = [item for item in whole.items if item.href in offered]
        if actor.is_administrator:
            tools.append(MenuItem("Texts for customers", "/desk/words", "chat").seen_from(path))
        return Menu(marked(_DESK), [("Tools", tools)])
    return whole
