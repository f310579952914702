"""The examples of the reference of services work together as one program."""

import functools
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

import pytest
from pydantic import Field

from swimring import CallNext, InvalidRequest, Request, Service
from tests.support.suite.page_programs import program_of

IMPORTED = Annotated, CallNext, Decimal, Field, Request, Service, dataclass, functools


@pytest.mark.slow
async def test_the_examples_check_arguments_and_refuse_a_call(cluster):
    marks = "def add", "def total", "@app.middleware", "@logged"
    shop = program_of("reference/services.md", *marks, **{one.__name__: one for one in IMPORTED})
    (one,) = await cluster.start(1, shop.app)
    await one.node.call(shop.add, "basket-7", "tea")
    await one.node.call(shop.add, "basket-7", "tea", 101)
    await one.node.call(shop.empty, "basket-7", "paid")
    assert await one.node.call(shop.total, "basket-7", [shop.Line("tea", Decimal(2))] * 2) == 4
    with pytest.raises(InvalidRequest):
        await one.node.call(shop.total, "basket-7", [shop.Line("tea", Decimal(0))])
    with pytest.raises(PermissionError, match="not for sale"):
        await one.node.call(shop.add, "basket-7", "dynamite")
