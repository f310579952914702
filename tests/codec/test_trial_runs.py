"""Production runs no constructor, factory, setter or ``dump`` of the program only for a warning."""

from dataclasses import dataclass, field, make_dataclass, replace
from itertools import count
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

from swimring import Serializer, Service
from swimring._internal import trial_runs
from swimring.codec import RESULT, collecting_warnings, compile_validator, encode
from swimring.service.keys.state_form import StateForm

pytestmark = pytest.mark.loses_data_on_purpose


@pytest.fixture(autouse=True)
def production(monkeypatch):
    monkeypatch.setattr(trial_runs, "_are_allowed", False)


def runs_for_one_load():
    runs = []

    @dataclass
    class Table:
        rows: list[list[int]]

        def __post_init__(self):
            runs.append(self)
            self.rows[0][0] += 1

    compile_validator(Table, form=RESULT).load({"rows": [[1]]})
    return len(runs)


def test_a_constructor_that_converts_in_place_runs_once():
    assert runs_for_one_load() == 1


def test_a_check_of_stored_states_makes_the_trial():
    with collecting_warnings() as warnings:
        runs_for_one_load()
    assert "converts in place" in warnings[0]


async def test_a_simulated_node_allows_trials(cluster):
    app = Service("counts")
    app.own_keys(int, replicas=0)
    await cluster.start(1, app)
    assert runs_for_one_load() == 3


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


def test_a_state_in_memory_is_not_built_again_to_find_dropped_fields():
    built = []

    @dataclass(init=False)
    class Seat:
        row: int = 0

        def __new__(cls, **_fields):
            built.append(cls)
            return super().__new__(cls)

    StateForm(Seat, setting="seats", in_memory=True).dump(Seat())
    assert len(built) == 1


@pytest.mark.parametrize("given", [{"phone": None}, {"tags": []}, {"floor": 1000}])
def test_a_patch_gets_its_warning_without_a_comparison_by_the_program(given, caplog):
    compared = []

    class Seat(BaseModel):  # noqa: PLW1641 - it is mutable
        row: int

        def __eq__(self, other):
            compared.append(other)

    class Patch(BaseModel):
        seat: Seat | None = None
        phone: str | None = None
        tags: list[str] = []
        floor: int = 1000

    dump = compile_validator(Patch, form=replace(RESULT, warns_of_unset=True)).dump
    dump(Patch(seat=Seat(row=1), phone="1", tags=["new"], floor=1))
    assert not caplog.records
    dump(Patch(seat=Seat(row=1), **given))
    assert [record.event for record in caplog.records] == ["field.unset"]
    assert not compared


@pytest.mark.parametrize("has_own_eq", [False, True])
def test_confused_items_are_not_compared_by_the_program(has_own_eq, caplog):
    compared = []
    cat, dog = (make_dataclass(name, [("age", int)]) for name in ("Cat", "Dog"))
    if has_own_eq:
        dog.__eq__ = lambda _, other: compared.append(other)

    class Home(BaseModel):
        pets: list[cat] | list[dog]

    Serializer(Home).dump(Home(pets=[dog(1)]))
    assert [record.event for record in caplog.records] == ([] if has_own_eq else ["field.confused"])
    assert not compared
