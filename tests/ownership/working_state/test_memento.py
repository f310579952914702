"""A memento gives the same objects their earlier contents, and touches nothing outside of the state."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field

import pytest
import trio

from swimring.ownership.working_state.memento import Memento
from tests.support.random_programs.state_types import KEPT, Attrs, Model, Plain, Sets, add_to


@pytest.mark.parametrize("kind", [*KEPT, Sets])
def test_each_kind_of_class_gets_its_own_objects_back(kind):
    state = kind()
    items = state.items
    pot = state.pots["a"]
    memento = Memento(state)
    items.append(1)
    add_to(pot, 2)
    state.pots["b"] = state.pots.pop("a")
    object.__setattr__(state, "items", [3])
    memento.put_back()
    assert state == kind()
    assert state.items is items
    assert state.pots["a"] is pot


@pytest.mark.parametrize(
    ("container", "change"),
    [
        (OrderedDict(a=1, b=2), lambda one: one.move_to_end("a")),
        (Counter(a=2), lambda one: one.update("ab")),
        (defaultdict(list), lambda one: one["a"]),
        (deque([1, 2], maxlen=2), lambda one: one.append(3)),
        ([1], lambda one: one.__setitem__(0, 1.0)),
        (([], {}), lambda one: one[0].append(one)),
    ],
)
def test_a_container_gets_its_items_back_in_their_order(container, change):
    before = repr(container)
    memento = Memento(container)
    change(container)
    assert repr(container) != before
    memento.put_back()
    assert repr(container) == before


def test_a_model_gets_back_its_extra_fields_and_its_record_of_set_fields():
    state = Model(tags=["a"])
    memento = Memento(state)
    state.tags.append("b")
    state.items = [1]
    state.more = 2
    memento.put_back()
    assert state.model_dump(exclude_unset=True) == {"tags": ["a"]}


def test_a_slot_that_was_empty_is_emptied():
    state = Attrs()
    del state.items
    memento = Memento(state)
    state.items = []
    memento.put_back()
    assert not hasattr(state, "items")


def test_a_loop_over_an_unchanged_container_goes_on():
    queue = deque([1, 2])
    loop = iter(queue)
    Memento(queue).put_back()
    assert list(loop) == [1, 2]


@dataclass
class Hidden:
    _beside: object = field(init=False, default=None)


class Private(Model):
    _beside: object = None


class Listed(list):
    pass


@pytest.mark.parametrize("kind", [Plain, Hidden, Private, Listed])
@pytest.mark.parametrize(("beside", "is_undone"), [((1, "a"), True), ({}, False), (trio.Lock(), False)])
def test_a_mutable_attribute_that_no_constructor_takes_leaves_the_memento_empty(kind, beside, is_undone):
    state = [part := kind()]
    part._beside = beside
    memento = Memento(state)
    part._beside = "changed"
    state.append(1)
    memento.put_back()
    assert (len(state), part._beside) == ((1, beside) if is_undone else (2, "changed"))
