"""Turns the result of a drill into the signed files of its report."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from hashlib import sha256
from typing import Final

from threefold.features.drill.reports.contents import Position, report_document
from threefold.features.drill.reports.files import FORMAT, HTML, JSON, PDF, SUMS, Files, signed_files
from threefold.features.drill.reports.signing import Signer
from threefold.features.drill.reports.summary import Link, Summary, chain_ends, report_name
from threefold.features.drill.result import DrillResult
from threefold.ui.printing.html import to_html
from threefold.ui.printing.pdf import to_pdf

_TREND_LENGTH: Final = 8
_TREND_FIELDS: Final = ("name", "began_at", "plan", "outcome", "recovery_seconds", "lost_seconds", "deviations")


def write_files(
    result: DrillResult, number: int, earlier: Sequence[Summary], signer: Signer, *, stores_reached: bool
) -> tuple[Summary, Files]:
    """Produce the signed files of a drill's report, linked to the earlier reports, and its summary.

    ``earlier`` holds all known reports. ``stores_reached`` is False if the stores may have further ones.
    """
    position = Position(
        number=number,
        name=report_name(number, result.id),
        previous=tuple(Link(each.name, each.sha256) for each in chain_ends(earlier)),
        stores_reached=stores_reached,
        keys=tuple(each.fingerprint for each in signer.public_keys),
        trend=tuple(sorted(earlier, key=lambda each: each.began)[-_TREND_LENGTH:]),
    )
    record = {
        "format": FORMAT,
        "name": position.name,
        "number": number,
        "previous": [asdict(each) for each in position.previous],
        "stores_reached": stores_reached,
        "keys": signer.key_records(),
        "drill": asdict(result),
        "trend": [{name: getattr(each, name) for name in _TREND_FIELDS} for each in position.trend],
    }
    document = report_document(result, position)
    text = json.dumps(record, indent=2, ensure_ascii=False) + "\n"
    contents = {JSON: text.encode(errors="replace"), HTML: to_html(document).encode(), PDF: to_pdf(document)}
    files = signed_files(contents, signer)
    return Summary.of_report(json.loads(files[JSON]), sha256(files[SUMS]).hexdigest()), files
