"""What pydantic brings back unchanged, swimring does too: all public types of six libraries."""

import pytest

from swimring import ConfigError, LocalProtocolError, Serializer
from tests.support.suite.installed_libraries import needs
from tests.support.values.library_survey import is_same, public_types, values_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the libraries warn of their deprecated types

VALUES_BACK = {
    "anthropic.types": 1298,
    "geojson_pydantic": 27,
    "langchain_core.documents": 3,
    "langchain_core.messages": 117,
    "mcp.types": 475,
    "openai.types.chat": 124,
    "openai.types.responses": 824,
    "pydantic_ai.messages": 329,
}
"""For each module, the number of drawn values that have to come back."""
REFUSED = {
    "ModelResponseRejectedEvent": "look alike",
    "CapabilityEvent": "is a base class",
    "CustomEvent": "is a base class",
    "FilePart": "a subclass",  # alone, the compiler reads it; a history with it comes back
    "AssistantMessageParam": "to_dict()",
    "MessageContentParam": "to_dict()",
    "UserMessageParam": "to_dict()",
}
"""The types that are refused, or some of whose values are, with words of the error."""


@pytest.mark.parametrize("module", [pytest.param(one, marks=needs(one.partition(".")[0])) for one in VALUES_BACK])
def test_the_values_of_a_library_come_back_or_are_refused_with_the_reason(module):
    back, refusals = 0, []
    for name, kind in public_types(module):
        serializer = None
        for value in values_of(name, kind):
            try:
                serializer = serializer or Serializer(kind)
                raw = serializer.dump(value)
            except (ConfigError, LocalProtocolError) as error:
                refusals.append((name, str(error)))
            else:
                assert is_same(value, serializer.load(raw)), name
                back += 1
    assert [(name, text) for name, text in refusals if name not in REFUSED or REFUSED[name] not in text] == []
    assert back >= VALUES_BACK[module]
