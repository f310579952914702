"""The text of objects that hold a secret does not contain it."""

from __future__ import annotations

import secrets

import pytest

from swimring.admin.options.client_options import ClientOptions
from swimring.admin.options.node_options import NodeOptions
from swimring.cli import main
from swimring.mux import Secret
from swimring.node.settings import check_settings
from swimring.security import Keyring
from swimring.testing.processes.real_child import ChildSetup

pytestmark = pytest.mark.slow

KEY = secrets.token_bytes(32)


@pytest.mark.parametrize(
    "holder",
    [
        check_settings((), secret=KEY, cluster="c"),
        NodeOptions(secret=KEY.hex()),
        ClientOptions(secret=KEY.hex()),
        ChildSetup(services=(), beside=None, profile="lan", secret=(KEY.hex(),), settings={}),
        Secret(keys=(KEY,), nonce=bytes(32)),
        Keyring([KEY]),
    ],
    ids=lambda holder: type(holder).__name__,
)
def test_a_holder_of_a_secret_does_not_show_it(holder: object) -> None:
    text = f"{holder!r} {holder}"
    assert KEY.hex() not in text
    assert repr(KEY) not in text


@pytest.mark.parametrize(
    "arguments", [["members", KEY.hex()], ["members", "--secret", KEY.hex()], ["keys", "add", KEY.hex()]]
)
def test_the_command_line_does_not_print_a_misplaced_secret(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(arguments)
    output = capsys.readouterr()
    assert KEY.hex() not in output.out + output.err
