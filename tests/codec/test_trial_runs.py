"""Production runs no constructor, factory, setter or ``dump`` of the program only for a warning."""

from dataclasses import dataclass, field, make_dataclass
from itertools import count
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

from swimring import Serializer
from swimring._internal import trial_runs
from swimring.codec import encode

pytestmark = pytest.mark.loses_data_on_purpose


@pytest.fixture(autouse=True)
def production(monkeypatch):
    monkeypatch.setattr(trial_runs, "_are_allowed", False)


def test_a_missing_field_draws_one_id_for_each_load_and_gets_its_warning(caplog):
    tickets = Serializer(make_dataclass("Ticket", [("id", int, field(default_factory=count(1).__next__))]))
    assert [tickets.load(encode({})).id for _ in range(3)] == [1, 2, 3]
    assert [record.event for record in caplog.records] == ["field.drawn"]


def test_a_missing_uuid_gets_its_warning_at_the_first_load(caplog):
    Serializer(make_dataclass("Ticket", [("id", UUID, field(default_factory=uuid4))])).load(encode({}))
    assert [record.event for record in caplog.records] == ["field.drawn"]


def test_a_replay_still_learns_of_a_drawn_field_at_the_first_load():
    tickets = Serializer(make_dataclass("Ticket", [("id", int, field(default_factory=count(1).__next__))]))
    assert tickets.drawn_fields(encode({})) == ["Ticket.id"]


def test_an_object_with_an_undeclared_attribute_is_not_loaded_and_compared():
    compared = []

    @dataclass
    class Seat:  # noqa: PLW1641 - it is mutable
        row: int

        def __eq__(self, other):
            compared.append(other)
            return vars(self) == vars(other)

    seat = Seat(1)
    seat.guest = "ada"
    Serializer(Seat).dump(seat)
    assert not compared


def test_a_patch_is_noted_without_a_comparison_by_the_program():
    compared = []

    class Seat(BaseModel):  # noqa: PLW1641 - it is mutable
        row: int

        def __eq__(self, other):
            compared.append(other)

    class Patch(BaseModel):
        seat: Seat | None = None
        phone: str | None = None

    assert Serializer(Patch).dump(Patch(seat=Seat(row=1))) == encode({"seat": {"row": 1}, "phone": None})
    assert not compared
