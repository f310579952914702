"""The operations that a workflow function can await: their base class, and the kinds that have no side effect.

When the function awaits ``run.sleep(5)``, for example, its task hands a `Timer` to the code that drives the run, and
waits for the outcome. The journal stores that under the id of the operation, so that a replay gets the same one.
"""

import math
from collections.abc import Callable
from typing import Any, Final

from swimring import Endpoint, Machine, Serializer, Service, SwimringError
from swimring.recipes.workflows.errors import Stuck, rebuild_error
from swimring.recipes.workflows.pending import Kind, Outcome, title_of

ANY: Final = Serializer[Any](Any)


class Operation:
    """A value that a task of the workflow waits for.

    Attributes:
        title: its kind and its name.
        identity: the title and the digest of its arguments. Its position is no part of it.
        id: the identity and a count among equal ones. It is empty until all tasks of the workflow wait.
        refusal: the rule that it breaks, if any. See `refuse`.
        origin: where the function of a step is defined: see `namesakes`.
        is_cancellable: whether a cancel scope of the workflow ends the wait for it.
    """

    is_cancellable = False
    origin = ""

    def __init__(
        self, kind: Kind, name: str, *, result: Serializer[Any] | None, errors: Service | Endpoint[..., Any]
    ) -> None:
        """``result`` decodes its value, if it has one. ``errors`` declares what it may raise."""
        self.kind: Final = kind
        self.name: Final = name
        self.title: Final = title_of(kind, name)
        self.identity = self.title
        self.id = ""
        self.refusal = ""
        self._result = result
        self._errors = errors

    def refuse(self, broken_rule: str) -> None:
        """Make the run stuck at this operation. Raising an error instead would make the workflow undo its steps."""
        self.refusal = broken_rule

    def assign_id(self, operation_id: str) -> None:
        """Take the id under which the operation is stored."""
        self.id = operation_id

    def read(self, outcome: Outcome) -> tuple[Any, Exception | None]:
        """Return the value that the task gets, or the error that it raises.

        Raises:
            Stuck: the outcome does not fit the types of this program.
        """
        if outcome.error:
            error = rebuild_error(self._errors, outcome)
            if error is None:
                raise Stuck(f"{self.title} has raised {outcome.error}, which this program cannot create")
            return None, error
        if self._result is None:
            return None, None
        try:
            return self._result.load(outcome.value), None
        except SwimringError as misfit:
            raise Stuck(f"the stored result of {self.title} does not fit this program: {misfit}") from None

    def drawn_in_result(self, outcome: Outcome) -> list[str]:
        """Return the fields that the stored value lacks, and whose factory gives another value at each `read`.

        An example is a new field with ``default_factory=uuid4``. The codec calls it *drawn*; it is no `Draw`.
        """
        if self._result is None or outcome.error:
            return []
        return self._result.drawn_fields(outcome.value)


class Draw(Operation):
    """A request for the time or a random value, which is stored so that a replay gets the same one."""

    def __init__(self, kind: Kind, draw: Callable[[Machine], Any], *, errors: Service) -> None:
        super().__init__(kind, "", result=ANY, errors=errors)
        self._draw = draw

    def draw(self, host: Machine) -> Outcome:
        """Return a new value."""
        return Outcome(ANY.dump(self._draw(host)))


class Timer(Operation):
    """A sleep, or a wait for a signal. It ends after ``seconds``, at the moment ``until``, or without both never."""

    is_cancellable = True

    def __init__(
        self,
        kind: Kind,
        name: str = "",
        *,
        result: Serializer[Any] | None = None,
        errors: Service,
        seconds: float | None = None,
        until: float | None = None,
    ) -> None:
        super().__init__(kind, name, result=result, errors=errors)
        self.seconds: Final = None if seconds == math.inf else seconds
        self.until: Final = until


class Continuation(Operation):
    """The end of a journal: see `WorkflowRun.continue_as`. It is never stored, and has no outcome."""

    def __init__(self, service: Service, workflow: str, arguments: dict[str, bytes], *, version: int) -> None:
        super().__init__("call", workflow, result=None, errors=service)
        self.service: Final = service
        self.arguments: Final = arguments
        self.version: Final = version
