"""The services of a CRM that is built without settings."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from unittest.mock import Mock

from threefold.crm.datalog.change_hub import ChangeHub
from threefold.crm.erasing import erasure
from threefold.crm.erasing.erasure_ledger import ErasureLedger
from threefold.crm.exchange import imports
from threefold.crm.mail_out import opt_out
from threefold.crm.model.serving_site import ServingSite
from threefold.crm.services import EdgeServices, Services
from threefold.crm.sql.database import Database
from threefold.kernel.clock import SystemClock

_MISSING = Mock(spec=[], side_effect=AssertionError("this route needs the edge"))
NO_EDGE = EdgeServices(ServingSite, _MISSING, _MISSING, _MISSING)


def services(database: Database, live: ChangeHub, ledger: Path, hooks: Sequence[erasure.Hook] = ()) -> Services:
    return Services(
        live,
        partial(erasure.erase, ledger=ErasureLedger(ledger), hooks=hooks),
        partial(imports.run_in_own_transaction, database, SystemClock()),
        partial(opt_out.by_link, database, lambda: True),
    )
