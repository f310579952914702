"""What differs between systems, as far as one process can show it."""

import errno
import re
import sys
from pathlib import Path

import pytest

import swimring
from swimring._internal.platforms import describe_socket_error, quote, with_variables
from swimring.client.connector import _no_answer


@pytest.fixture
def on_windows(monkeypatch):
    def call(function, *arguments, **options):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", "win32")
            return function(*arguments, **options)

    return call


@pytest.mark.slow
def test_only_two_modules_ask_for_the_name_of_the_system():
    package = Path(swimring.__file__).parent
    question = re.compile(rb"\b(sys\.platform|os\.name|platform\.system)\b")
    asking = {path for path in package.rglob("*.py") if question.search(path.read_bytes())}
    assert asking == {package / "_internal" / "platforms.py", package / "net" / "platforms.py"}


@pytest.mark.parametrize(
    ("argument", "quoted"),
    [
        (r"--rootdir=C:\shop", r"--rootdir=C:\shop"),
        ("crash after pay+3 #1", '"crash after pay+3 #1"'),
        ("a&b", '"a&b"'),
        ('a"b', '"a""b"'),
        ("my shop\\", r'"my shop\\"'),
        ("", '""'),
    ],
)
def test_on_windows_an_argument_has_double_quotes(on_windows, argument, quoted):
    assert on_windows(quote, argument) == quoted


@pytest.mark.parametrize(("seed", "text"), [("0", "pytest"), ("7", "pytest\nFirst set the variable SEED to 7.")])
def test_on_windows_a_variable_that_differs_from_the_default_gets_a_sentence(on_windows, seed, text):
    assert on_windows(with_variables, "pytest", {"SEED": seed}, defaults={"SEED": "0"}) == text


def test_on_windows_an_error_of_a_socket_has_words(on_windows):
    assert on_windows(describe_socket_error, OSError(errno.ECONNREFUSED, "")) == "connection refused"
    assert on_windows(describe_socket_error, OSError(10065, "No route")) == "no route"


def test_on_windows_a_search_does_not_call_a_silent_port_busy(on_windows):
    assert on_windows(_no_answer, (), {}, tls=False).startswith("no node answers")
