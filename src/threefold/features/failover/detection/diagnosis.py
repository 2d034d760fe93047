"""The diagnosis of the active site: its possible kinds, and the result type. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum


class DiagnosisKind(Enum):
    """The conditions that the active site can be found in, from the view of one agent."""

    HEALTHY = "healthy"
    SLOW = "slow"  # PostgreSQL is alive, but answers late or not every monitor
    SERVICE_DISRUPTION = "service-disruption"  # its host or its site answers, but PostgreSQL does not serve fully
    NETWORK_FAILURE = "network-failure"  # other monitors reach PostgreSQL, this process does not
    SITE_FAILURE = "site-failure"  # no monitor reaches its host, and no monitor at its site reports
    STORE_FAILURE = "store-failure"  # one or more stores do not answer, and the cause is not this process's network
    CUT_OFF = "cut-off"  # no quorum of stores answers this process: it is isolated
    UNKNOWN = "unknown"  # too few observations


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The conclusion about the active site at one moment, with a sentence and the evidence for the operator.

    ``since`` is when the condition began, on the caller's monotonic clock, corrected for suspended time. ``give_up``
    says that the condition has lasted longer than [failover] allows. The policy then decides whether to order a switch.
    The safety of a switch depends only on the epoch of the log, never on the diagnosis.
    """

    kind: DiagnosisKind
    sentence: str
    evidence: tuple[str, ...]
    since: float
    give_up: bool = False
    lasted_s: float = 0.0  # in awake time
    silent_s: float = 0.0  # since any monitor saw PostgreSQL alive
    host_answers: bool = False  # to any monitor, if only with a refusal

    def during_promotion(self) -> Diagnosis:
        """Return this diagnosis for a site whose promotion may check indexes for hours, without admitting clients.

        Such a site is given up only if its host is lost too. The alert of the interrupted protection does not wait.
        """
        if self.kind is not DiagnosisKind.SERVICE_DISRUPTION or not self.host_answers:
            return self
        return replace(self, give_up=False, sentence=f"{self.sentence}; its promotion has not ended")
