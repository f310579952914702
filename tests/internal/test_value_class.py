from __future__ import annotations

from dataclasses import field, replace

import pytest

from swimring._internal.value_class import value_class


@value_class
class Cup:
    size: int
    content: str = "tea"
    _label: str = field(default="", init=False, compare=False)


@value_class(kw_only=False)
class Lid:
    size: int


@value_class
class Mug:
    size: int
    content: str = "tea"


@value_class
class Nothing:
    pass


@value_class
class Void:
    pass


def test_objects_are_equal_if_all_their_fields_are() -> None:
    assert Cup(size=1) == Cup(size=1, content="tea")
    assert Cup(size=1) != Cup(size=2)
    assert len({Cup(size=1), Cup(size=1), Cup(size=2)}) == 2
    assert Lid(1) == Lid(1) != Lid(2)
    assert Nothing() == Nothing()


@pytest.mark.parametrize(("one", "other"), [(Cup(size=1), Mug(size=1)), (Nothing(), Void()), (Lid(1), 1)])
def test_objects_of_two_classes_are_never_equal(one: object, other: object) -> None:
    assert one != other


def test_fields_that_are_not_compared_affect_neither_hash_nor_text() -> None:
    labelled = Cup(size=1)
    object.__setattr__(labelled, "_label", "mine")
    assert labelled == Cup(size=1)
    assert hash(labelled) == hash(Cup(size=1))
    assert repr(labelled) == "Cup(size=1, content='tea')"


def test_it_is_a_dataclass_with_slots() -> None:
    assert replace(Cup(size=1), content="milk") == Cup(size=1, content="milk")
    assert not hasattr(Cup(size=1), "__dict__")
    with pytest.raises(TypeError):
        Cup(1)  # type: ignore[call-arg]


def test_methods_of_the_class_are_not_replaced() -> None:
    @value_class
    class Secret:
        key: bytes

        def __repr__(self) -> str:
            return "<Secret>"

    assert repr(Secret(key=b"k")) == "<Secret>"
