"""All that findings are made from."""

from collections.abc import Iterator, Mapping, Sequence

from swimring._internal.value_class import value_class
from swimring.admin.http.report_sums import HandlerSum, RouteSum
from swimring.admin.http.workflow_report import Troubles
from swimring.admin.inspection.node_reports import Event, EventRow, Report
from swimring.admin.inspection.stored_work import StoredWork
from swimring.swim import Member


@value_class
class Evidence:
    """One cluster at one moment, as the node ``me`` has found it."""

    cluster: str
    me: str
    members: Sequence[Member]
    served: frozenset[str]
    """The services whose ring has a node."""
    reports: Mapping[str, Report]
    """Of the nodes that have answered."""
    silent: Mapping[str, str]
    """The error of each other node that was asked."""
    handlers: Sequence[HandlerSum]
    routes: Sequence[RouteSum]
    stuck_runs: Mapping[str, float]
    """For each service of workflows."""
    troubles: Mapping[str, Troubles]
    unread_runs: Sequence[str]
    """The services of workflows whose search has failed."""
    work: StoredWork

    def events(self, kind: Event) -> Iterator[tuple[str, EventRow]]:
        """Yield the recent events of one kind, each with the node that reports it."""
        for name, report in self.reports.items():
            yield from ((name, row) for row in report.events if row.kind == kind)
