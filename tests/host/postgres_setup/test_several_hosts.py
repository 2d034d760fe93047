"""The logins of a person, while the first host of the connection string hangs."""

import asyncio
import socket

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tests.support.postgres.cluster import PASSWORD, SUPERUSER, cluster
from tests.support.waiting import HANG_S
from threefold.host.init.dialogue import Dialogue
from threefold.host.init.for_database.database_login import login_of
from threefold.host.postgres_setup.administrator import Administrator
from threefold.host.postgres_setup.existing_primary import ExistingPrimary
from threefold.kernel.clock import SystemClock
from threefold.kernel.errors import BadInput


async def test_init_and_the_administrator_do_not_wait_for_a_host_that_hangs() -> None:
    async with cluster(18) as server:
        with socket.create_server(("127.0.0.1", 0)) as hung:
            ports = f"{hung.getsockname()[1]},{server.server.port}"
            dsn = make_conninfo(server.dsn(), host="127.0.0.1,127.0.0.1", port=ports, connect_timeout=int(2 * HANG_S))
            async with asyncio.timeout(HANG_S):
                login = await asyncio.to_thread(login_of, dsn, "t", Dialogue())
                assert conninfo_to_dict(login.dsn)["port"] == ports
                with pytest.raises(BadInput, match="rejected the login: password authentication failed"):
                    await asyncio.to_thread(login_of, make_conninfo(dsn, password="wrong"), "t", Dialogue())

                administrator, primary = Administrator(SUPERUSER, SystemClock(), print), ExistingPrimary(login.dsn)
                administrator.password = PASSWORD
                assert not administrator.lacks_password(primary)
                await administrator.prepare_role(primary)
        assert await server.sql("SELECT FROM pg_roles WHERE rolname = 't'")
