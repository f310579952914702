"""What pydantic brings back unchanged, swimring does too: all public types of six libraries."""

import json
from hashlib import sha256
from pathlib import Path

import pytest

from swimring import ConfigError, LocalProtocolError, Serializer, codec
from tests.support.suite.installed_libraries import needs
from tests.support.values.library_survey import is_same, public_types, values_of

pytestmark = [pytest.mark.release, pytest.mark.filterwarnings("ignore")]  # the libraries warn of their deprecated types

VALUES_BACK = {
    "anthropic.types": 1298,
    "geojson_pydantic": 27,
    "langchain_core.documents": 3,
    "langchain_core.messages": 117,
    "mcp.types": 475,
    "openai.types.chat": 124,
    "openai.types.responses": 822,
    "pydantic_ai.messages": 329,
}
"""For each module, the number of drawn values that have to come back."""
REFUSED = {
    "ModelResponseRejectedEvent": "look alike",
    "CapabilityEvent": "is a base class",
    "CapabilityPart": "is a base class",
    "CustomEvent": "is a base class",
    "FilePart": "a subclass",  # alone, the compiler reads it; a history with it comes back
    "AssistantMessageParam": "to_dict()",
    "MessageContentParam": "to_dict()",
    "UserMessageParam": "to_dict()",
}
"""The types that are refused, or some of whose values are, with words of the error."""
RELEASED = Path(__file__).parent / "samples" / "digests-0.8.json"
"""The digest of what release 0.8 writes for each drawn value that it accepts, unless a default differs at each draw.

That release notes neither set fields nor classes, so the comparison leaves those notes out.
"""


def without_notes(wire):
    if type(wire) is bytes and b"$members" in wire:
        return codec.encode(without_notes(codec.decode(wire)))
    if type(wire) is list:
        return [*map(without_notes, wire)]
    if type(wire) is not dict:
        return wire
    rest = {name: without_notes(item) for name, item in wire.items()}
    if "$members" in rest:
        rest["$members"] = [text for text in rest["$members"] if not text.startswith(("set ", "class "))]
    return {name: item for name, item in rest.items() if name != "$members" or item}


@pytest.mark.parametrize("module", [pytest.param(one, marks=needs(one.partition(".")[0])) for one in VALUES_BACK])
def test_the_values_of_a_library_come_back_or_are_refused_with_the_reason(module):
    digests = {}
    refusals = []
    for name, kind in public_types(module):
        serializer = None
        for index, value in enumerate(values_of(name, kind)):
            try:
                serializer = serializer or Serializer(kind)
                raw = serializer.dump(value)
            except (ConfigError, LocalProtocolError) as error:
                refusals.append((name, str(error)))
            else:
                assert is_same(value, serializer.load(raw)), name
                digests[f"{name} {index}"] = sha256(without_notes(raw)).hexdigest()[:8]
    assert [(name, text) for name, text in refusals if name not in REFUSED or REFUSED[name] not in text] == []
    assert len(digests) >= VALUES_BACK[module]
    released = json.loads(RELEASED.read_text())[module]
    assert [one for one in released if digests.get(one) != released[one]] == [], "stored bytes have changed"
