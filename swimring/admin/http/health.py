"""Health probes for supervisors and load balancers.

| probe | fails while | purpose |
|---|---|---|
| ``/livez`` | the event loop is stuck: the port does not respond | restart the process |
| ``/startupz`` | the node opens its resources or is looking for its cluster | delay the liveness probe |
| ``/readyz`` | the node is starting or leaving | send traffic to other nodes |
| ``/readyz`` | the node owns no keys, or a part of its share | make a rollout wait before it stops the next node |
| ``/readyz`` | the node has withdrawn a service, whose health check fails | send traffic to other nodes |

The state of other nodes has no influence: a partition restarts no process, and the only node of a service is ready as
soon as it serves. A failing health check alone has none either, or one broken database would take every node out of the
load balancer.
"""

import enum
from collections.abc import Iterable

from swimring.instrument import Instrument
from swimring.node import ServiceHealth
from swimring.policies import OfferStatus
from swimring.swim import FULL_SHARE, Phase, ServingState

from .http_types import HttpResponse, json_response


class Stage(enum.Enum):
    """Stages of a node process, from its start to its end."""

    STARTING = "starting"
    SERVING = "serving"
    LEAVING = "leaving"


class Health(Instrument):
    """The stage of this process, and its responses to the probes. As an observer it knows which resource opens."""

    # This observer needs neither the durations nor the traces of calls, so the node need not record them for it.
    timed = False
    traced = False

    def __init__(self) -> None:
        """Begin in the stage `STARTING`."""
        self._stage = Stage.STARTING
        self._opening = ""

    def resource_opening(self, resource: str) -> None:
        """Remember the resource, so that ``/startupz`` says what a slow start waits for."""
        self._opening = resource

    def resource_opened(self, resource: str) -> None:
        """Forget the resource."""
        if self._opening == resource:
            self._opening = ""

    def enter(self, stage: Stage) -> None:
        """Set the current stage."""
        self._stage = stage

    def respond(
        self, path: str, serving: ServingState | None = None, services: Iterable[ServiceHealth] = ()
    ) -> HttpResponse | None:
        """Return the response to a probe; None if `path` is not a probe.

        `serving` is the state of the node's keys. It is None before the node is open. `services` are those with health
        checks.
        """
        content = {"stage": self._stage.value}
        match path:
            case "/livez":
                healthy = True
            case "/startupz":
                healthy = self._stage is not Stage.STARTING
                if self._opening and not healthy:
                    content["because"] = f"it opens {self._opening}"
            case "/readyz":
                reason = None if serving is None else _reason_not_ready(serving) or _describe_withdrawn(services)
                healthy = self._stage is Stage.SERVING and reason is None
                if reason is not None:
                    content["because"] = reason
            case _:
                return None
        return json_response(content, status=200 if healthy else 503)


def _reason_not_ready(serving: ServingState) -> str | None:
    """Return why a serving node should get no new traffic; None if it should."""
    if serving.phase == Phase.SERVING:
        # A node that joins gradually takes over its keys in steps. Its share counts sixteenths of them.
        return None if serving.share == FULL_SHARE else f"it takes {serving.share} of {FULL_SHARE} of its keys yet"
    return "it is cordoned" if serving.phase == Phase.CORDONED else "it drains"


def _describe_withdrawn(services: Iterable[ServiceHealth]) -> str | None:
    """Return which services are withdrawn and why; None if none is."""
    withdrawn = (offer for offer in services if offer.status is OfferStatus.WITHDRAWN)
    return "; ".join(f"it has withdrawn {offer.service}: {offer.reason}" for offer in withdrawn) or None
