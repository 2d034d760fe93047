"""Recovery from a single store restores the store's content and reports what may be missing."""

from __future__ import annotations

import pytest

from tests.support.sites.protect_process import commit_clients, site
from threefold.kernel.lsn import Lsn


@pytest.mark.slow
async def test_recovery_from_one_store_restores_its_content_and_reports_the_limits() -> None:
    async with site() as env:
        await env.protect()
        async with commit_clients(env) as clients:
            await clients.progress(30)
            await env.done("snapshot")
            await clients.progress(30)
            await clients.quiet()
            await env.whole(waiting_bytes=0)  # a commit needs only two stores, and S1 alone is read
            before = set(clients.acked)
            env.stores["S1"].stop()
            clients.resume()
            await clients.progress(50)
            clients.pause()
        for process in env.processes:
            process.kill()
        env.destroy_primary()
        for store in env.stores.values():  # S1 too, which would otherwise read the entries that wait in its socket
            store.kill()
        env.stores["S1"].start()
        await env.stores["S1"].ready()
        # Without --from, two stores are needed, and the hint names the alternative.
        error = await env.refused("recover", "--into", env.home / "two")
        assert error["exit_code"] == 1
        assert "only S1 answers with the log, 2 of 3 must (S2: S2 cannot be reached" in error["error"]
        assert "recover from S1 alone" in error["hint"]
        # S1 missed changes while it was stopped. Its log has no gap, so the notes report that its end cannot be proved.
        result = await env.recover("--from", "S1")
        (note_text,) = [note for note in result["notes"] if "only S1 was read" in note]
        assert f"without a gap up to {result['wal']['end']}" in note_text
        assert "cannot prove that the log ends there" in note_text
        rows = {(who, number) for who, number in await env.primary.sql("SELECT who, number FROM saved")}
        assert before <= rows <= clients.tried
        assert clients.acked - rows  # the number depends on the speed of the machine
        env.destroy_primary()
        # S2 has everything, but a single store cannot prove that, so the notes are the same.
        env.stores["S2"].start()
        await env.stores["S2"].ready()
        later = await env.recover("--from", "S2")
        assert Lsn.parse(later["wal"]["end"]) > Lsn.parse(result["wal"]["end"])
        assert [note for note in later["notes"] if "only S2 was read" in note]
        await clients.check_commits()
        # A recovery from two stores has no such note.
        env.destroy_primary()
        env.stores["S3"].start()
        await env.stores["S3"].ready()
        both = await env.recover()
        assert not [note for note in both["notes"] if "was read" in note]
