"""The services of a CRM that is built without settings."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from unittest.mock import Mock

from threefold.kernel.clock import SystemClock
from threefold_crm.crm_services import EdgeServices, Services
from threefold_crm.datalog.change_hub import ChangeHub
from threefold_crm.erasing import erasure
from threefold_crm.erasing.erasure_ledger import ErasureLedger
from threefold_crm.exchange import imports
from threefold_crm.mail_out import outreach_mail
from threefold_crm.model.serving_site import ServingSite
from threefold_crm.sql.crm_database import Database

_MISSING = Mock(spec=[], side_effect=AssertionError("this route needs the edge"))
NO_EDGE = EdgeServices(ServingSite, _MISSING, _MISSING, _MISSING)


def services(database: Database, live: ChangeHub, ledger: Path, hooks: Sequence[erasure.Hook] = ()) -> Services:
    return Services(
        live,
        partial(erasure.erase, ledger=ErasureLedger(ledger), hooks=hooks),
        partial(imports.run_in_own_transaction, database, SystemClock()),
        partial(outreach_mail.opt_out_by_link, database, lambda: True),
    )
