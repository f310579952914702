"""Keeps a web route safe if it is generated from a contract, and not from the service itself.

A *contract* is a module with copies of a service's types, without their code. A web program that imports one has two
disadvantages, and each has a function here:

- It lacks the service's validators and serializers, which may for example mask a card number. `for_route` refuses a
  route that would need them.
- Its copies may be older than the service's classes. `without_extra_fields` keeps fields that they do not declare from
  reaching a web client.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from swimring.codec import RESULT, all_classes_in, compile_validator, lacks_serializer, read_input_mark
from swimring.errors import ConfigError
from swimring.service import CONTRACTS, BaseEndpoint, for_web, outputs_of


def for_route(endpoint: BaseEndpoint[...], given: Collection[str]) -> BaseEndpoint[...]:
    """Return the endpoint that the route of ``endpoint`` calls.

    Raises:
        ConfigError: the route would pass on a value that only the service's code may convert or mask.
    """
    advice = "write the contract with --import, or offer a handler of your own, with a class of your own"
    if read_input_mark(endpoint.signature.receives) is not None:
        raise ConfigError(f"route of {endpoint}", "items that only the service's code can convert", advice)
    if lacks_serializer(outputs_of(endpoint)):
        raise ConfigError(f"route of {endpoint}", "an output for which only the service has the serializer", advice)
    return for_web(endpoint, given)


def without_extra_fields[T](write: Callable[[Any], T], hint: object) -> Callable[[Any], T]:
    """Return ``write``, which gets the models of contracts without the fields that ``extra="allow"`` has let in.

    Such a field may be one that a newer service declares and excludes. The models of the program itself keep theirs.
    """
    open_models = frozenset(found.kind for found in all_classes_in(hint) if found.takes_extra)
    if not open_models:
        return write
    outputs = (outputs_of(endpoint) for contract in CONTRACTS for endpoint in contract.endpoints)
    of_contracts = open_models.intersection(found.kind for output in outputs for found in all_classes_in(output))
    if not of_contracts:
        return write
    # A round trip through this validator drops the extra fields.
    closed = compile_validator(hint, form=replace(RESULT, without_extra=of_contracts))
    return lambda value: write(closed.load(closed.dump(value)))
