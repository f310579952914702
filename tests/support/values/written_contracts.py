"""Services from source text, their written contracts, and routes for both."""

import itertools
import sys
import textwrap
import types
from contextlib import asynccontextmanager

from fastapi import Depends, FastAPI

from swimring import asgi
from swimring.asgi.program_state import publish
from swimring.codec import Doubt
from swimring.service import ContractReview, contract_source, question_about, requested_description
from tests.support.web.asgi_program import RunningProgram

HEAD = """
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import attrs, pydantic
from pydantic import (
    AfterValidator, BaseModel, BeforeValidator, Field, PlainSerializer, RootModel, SecretStr, WrapSerializer,
    field_serializer, field_validator, model_serializer,
)
from typing_extensions import TypedDict
from swimring import Channel, KeepUnknown, Request, Service, Stored

app = Service("s")

def wrap(text):
    "A conversion that shows how often it has run."
    return f"({text})"

Wrapped = Annotated[str, AfterValidator(wrap)]
"""
_NUMBERS = itertools.count()


def imported(source):
    name = f"from_text_{next(_NUMBERS)}"
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, f"<{name}>", "exec"), vars(module))
    return module


def program(*parts):
    """Return a module with the service ``app``."""
    return imported("\n".join([HEAD, *map(textwrap.dedent, parts)]))


def contract_of(module, *shared):
    return imported(contract_source(module.app, [one.__name__ for one in shared]))


def check(contract, module, **options):
    """Return the problems and the warnings of ``swimring contract check``."""
    endpoints = contract.api.endpoints
    offered = {one: requested_description([module.app], question_about(one), **options) for one in endpoints}
    found = dict.fromkeys(one for _endpoint, one in ContractReview(contract.api).findings(offered))
    problems = [one.text for one in found if not isinstance(one.reason, Doubt)]
    return problems, [one.text for one in found if isinstance(one.reason, Doubt)]


@asynccontextmanager
async def routes_on(node, *, given=None, **services):
    """Yield a web program with the routes of each service below its keyword."""
    web = FastAPI()
    for prefix, service in services.items():
        guards = [*map(Depends, (given or {}).values())]
        routes = asgi.routes(service, given=given, any_key="key" not in (given or {}))
        web.include_router(routes, prefix=f"/{prefix}", dependencies=guards)
    async with publish(None, node) as state:
        yield RunningProgram(web, state)
