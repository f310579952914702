"""The options of one `Workflows` service, and the decision whether an error is expected or a mistake."""

from dataclasses import dataclass

from swimring import Service
from swimring.service.recipe_interface import leaves_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """The options of a service: see `Workflows`."""

    service: Service
    built_in_errors: frozenset[type[Exception]]
    """The built-in types among its ``errors``, such as `ValueError`. Each service can send these, so
    ``service.errors.declared`` omits them. A step may raise one by mistake, so only the listed ones are outcomes."""
    tries: int
    step_within: float
    has_step_limit: bool
    """Whether the program has chosen `step_within`."""
    keep: float
    at_once: int

    def is_declared(self, error: BaseException) -> bool:
        """Return whether steps and workflows raise ``error`` on purpose."""
        return isinstance(error, self.service.errors.declared) or type(error) in self.built_in_errors

    def deciding_error(self, error: BaseException) -> BaseException:
        """Return the member of an exception group that counts. A mistake must not hide behind a declared error."""
        leaves = leaves_of(error)
        for leaf in leaves:
            if not self.is_declared(leaf):
                return leaf
        return leaves[0]
