"""What a drill will need in time, disk and money, and how that estimate compares with what it measured. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from threefold.features.drill.drill_result import DrillCost, DrillResult, Estimate, StoreUse, Timing
from threefold.kernel.output.words import duration, size
from threefold.recover.estimate.estimate import Sizes, about, measured_times, rates_after, rates_sentences
from threefold.storage.stores.health import StoreOperation, Traffic
from threefold.storage.traffic.prices import Prices, Provider, guess_note

_GB: Final = 10**9
_MILLION: Final = 10**6
_START_S: Final = 10.0  # for the start of the application
_CHECKS_S: Final = 5.0
_ASSUMED_BYTES_S: Final = 50e6  # for the checks
_READS_AT_ONCE: Final = 4
_BYTES_PER_READ: Final = 2**20
_WATCH_READS_S: Final = 22  # disaster.py
_MARGIN_BYTES: Final = 128 * 2**20
_BLOCK_BYTES: Final = 4096

_OUTSIDE_THE_ESTIMATE = ("promote", "application")  # phases


@dataclass(frozen=True, slots=True)
class Tariff:
    """The prices from which a drill's cost is computed. ``providers`` gives the provider of each store name."""

    prices: Prices
    providers: Mapping[str, Provider]

    @property
    def basis(self) -> str:
        table = f"the table of {self.prices.dated}" + (f" ({self.prices.note})" if self.prices.note else "")
        source = f"The prices are those of {table}, without taxes, free tiers and this machine."
        return f"{source} {guess_note(self.providers)}".rstrip()


@dataclass(frozen=True, slots=True)
class FileLoad:
    """The sets of files. ``paths``: files, folders and links. ``stored_bytes``: of all their versions in a store.

    ``files`` and ``file_bytes`` count the regular files as a recovery does: with the holes of sparse ones.
    """

    paths: int = 0
    size_bytes: int = 0
    stored_bytes: int = 0
    files: int = 0
    file_bytes: int = 0


@dataclass(frozen=True, slots=True)
class DrillWorkload:
    """The amounts of data that a drill has to read, for its estimate.

    ``stored_bytes`` is the size of the snapshot's chunks in a store. ``read_bytes_s`` is the throughput of one
    connection, or 0 if it was not measured.
    """

    database_bytes: int
    stored_bytes: int
    wal_bytes: int
    segment_bytes: int
    read_bytes_s: float = 0.0
    files: FileLoad = FileLoad()


def estimate(work: DrillWorkload, timing: Timing, tariff: Tariff, free_bytes: int) -> Estimate:
    files = work.files
    download = work.stored_bytes + work.wal_bytes + files.stored_bytes
    further = files.size_bytes + files.paths * _BLOCK_BYTES + _MARGIN_BYTES
    of_files = [f"The files have {size(files.size_bytes)}, without the holes of sparse files."] if files.paths else []
    recovery_s, rates = timing.estimated.total, " ".join(rates_sentences(timing.rates, timing.sizes))
    speed = work.read_bytes_s * _READS_AT_ONCE
    if speed and download / speed > recovery_s and not (timing.rates.snapshot_bytes.drill_at or timing.rates.download):
        recovery_s, rates = download / speed, f"The stores' measured {size(speed)}/s limit it."
    seconds = recovery_s + _START_S + _CHECKS_S + (2 * work.database_bytes + files.size_bytes) / _ASSUMED_BYTES_S
    reads = download / _BYTES_PER_READ + seconds * _WATCH_READS_S
    money = max(download / _GB * each.egress + reads / _MILLION * each.get for each in tariff.providers.values())
    return Estimate(
        seconds=round(seconds, 1),
        # The log takes room twice: as WAL, and as the rows that it adds.
        disk_bytes=work.database_bytes + 2 * work.wal_bytes + 3 * work.segment_bytes + further,
        free_bytes=free_bytes,
        download_bytes=download,
        money=money,
        currency=tariff.prices.currency,
        basis=(
            f"The newest snapshot has {size(work.database_bytes)}, and {size(work.wal_bytes)} of log follow it.",
            f"The recovery takes {about(recovery_s)}. {rates}",
            f"The checks are assumed to read the data twice at {size(_ASSUMED_BYTES_S)}/s.",
            f"The cost is that of reading everything from the most expensive store. {tariff.basis}",
            *of_files,
        ),
    )


def cost_of(traffic: Iterable[Traffic], tariff: Tariff, disk_bytes: int | None) -> DrillCost:
    counted = list(traffic)
    stores = tuple(
        _use(name, provider, [each for each in counted if each.store == name])
        for name, provider in tariff.providers.items()
    )
    return DrillCost(stores, sum(each.money for each in stores), tariff.prices.currency, disk_bytes, tariff.basis)


def _use(name: str, provider: Provider, traffic: list[Traffic]) -> StoreUse:
    prices = {
        StoreOperation.READ: provider.get,
        StoreOperation.LIST: provider.list,
        StoreOperation.DELETE: provider.delete,
    }
    read, written = sum(each.bytes_in for each in traffic), sum(each.bytes_out for each in traffic)
    money = sum(each.requests * prices.get(each.operation, provider.put) for each in traffic) / _MILLION
    money += (read * provider.egress + written * provider.ingress) / _GB
    return StoreUse(name, sum(each.requests for each in traffic), read, written, money)


def with_measurement(timing: Timing, result: DrillResult, snapshot_bytes: int, log_bytes: int) -> Timing:
    """Add the times and the rates of a drill that has recovered the database and the files."""
    sets = result.files.sets
    files, file_bytes = sum(each.files for each in sets), sum(each.size_bytes for each in sets)
    sizes = Sizes(snapshot_bytes, log_bytes, files, file_bytes, timing.sizes.stored_snapshot_bytes)
    seconds = {each.name: each.seconds for each in result.phases if each.name not in _OUTSIDE_THE_ESTIMATE}
    log_s = seconds.get("wal", 0.0) + seconds.get("replay", 0.0)
    measured = measured_times(sum(seconds.values()), seconds.get("restore", 0.0), log_s, seconds.get("files", 0.0))
    rates = rates_after(timing.rates, sizes, measured, result.began_at, result.scope.machine)
    return replace(timing, measured_sizes=sizes, measured=measured, next_rates=rates)


def comparison(timing: Timing) -> str:
    """Say how the measured time of the recovery differs from the estimate."""
    estimated = f"{about(timing.estimated.total)} to recover"
    if timing.measured is None:
        return f"{estimated}; not measured"
    change = round(100 * (timing.measured.total / timing.estimated.total - 1))
    difference = f"{abs(change)} % {'longer' if change > 0 else 'shorter'}" if change else "the same"
    return f"{estimated}; measured {duration(timing.measured.total)}, {difference}"
