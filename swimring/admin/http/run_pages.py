"""Reads workflow runs and their steps a page at a time. Import it late: most nodes need no recipe."""

from dataclasses import asdict
from typing import Any, Final

from swimring.admin.inspection.documents import run_document
from swimring.node import Node
from swimring.recipes import Workflows
from swimring.recipes.workflows.execution.runner import Runner
from swimring.recipes.workflows.run_state import STATUSES

MOST_STEPS: Final = 200
"""Steps from which a page of one run is full."""


class RunPages(Workflows):
    """A client of a service of workflows. `Workflows.runs` and `Workflows.steps` send the same commands."""

    async def page_of_runs(self, node: Node, status: str, after: str | None = None) -> dict[str, Any]:
        """Return some ``runs``, the newest first, and the ``after`` of the next page; raises as `Workflows.runs`."""
        known = next((name for name in STATUSES if name == status), None)
        if known is None:
            raise ValueError(f"the status is one of {', '.join(STATUSES)}")
        runs, after = await self._read_page(node, known, after)
        return {"runs": [run_document(*run) for run in runs], "after": after}

    async def page_of_steps(self, node: Node, run_id: str, after: int | None) -> dict[str, Any]:
        """Return a run with some ``steps``, and the ``after`` of the next page; raises as `Workflows.status`."""
        info = await self.status(node, run_id)
        steps: dict[int, dict[str, Any]] = {}
        while after is not None and len(steps) < MOST_STEPS:
            page, after = await node.call(self._operator.steps, run_id, after)
            steps.update((step.number, asdict(step)) for step in page)
        return {**run_document(run_id, info), "steps": [steps[number] for number in sorted(steps)], "after": after}


def faults_on(node: Node, name: str) -> list[dict[str, Any]]:
    """Return the last runs of the service ``name`` that have ended on ``node`` with an undeclared error."""
    service = node.service(name)
    for resource in () if service is None else service.resources:
        if isinstance(runner := resource.of(node), Runner):
            return [run_document(*run) for run in runner.faults.items()]
    return []
