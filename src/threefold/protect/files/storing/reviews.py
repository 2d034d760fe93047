"""Checks two facts that change without a file event, and after which unchanged files may need new versions.

One is whether every process knows the format for extended attributes. The other is whether the set is a container's
volume.
"""

from __future__ import annotations

import asyncio
from typing import Final

from threefold.kernel.features import Feature
from threefold.kernel.report import log_event
from threefold.protect.files.sources.folder_source import FolderSource
from threefold.protect.files.storing.stored import StoredFiles
from threefold.protect.files.watching.observer import Observer, ProtectedSet

_REVIEW_S: Final = 300.0


async def may_store_attributes(protected: ProtectedSet, *, warn: bool = False) -> bool:
    """Ask whether the feature for files' extended attributes may be used. With ``warn``, log a refusal."""
    reason = await protected.gate(Feature.FILE_ATTRIBUTES)
    if reason and warn:
        event = "the ACLs and extended attributes of files are not stored yet"
        log_event(event, level="warning", set=protected.name, reason=reason, hint="threefold upgrade check")
    return not reason


async def look_for_containers(protected: ProtectedSet) -> bool:
    """Check whether the set is a container's volume, and return whether that was found only now."""
    source = protected.source
    return isinstance(source, FolderSource) and await asyncio.to_thread(source.look_for_containers)


async def review_regularly(protected: ProtectedSet, stored: StoredFiles, observer: Observer) -> None:
    """Request a scan when extended attributes may be stored at last, or a container has mounted the set."""
    while True:
        await protected.stores.clock.sleep(_REVIEW_S)
        if stored.takes_attributes is False and await may_store_attributes(protected):
            stored.takes_attributes = True
            observer.scan_soon()
        if await look_for_containers(protected):
            observer.scan_soon()
