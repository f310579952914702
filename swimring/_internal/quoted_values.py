"""Keeps the values that errors quote out of the log, and from strangers.

The error for a wrong argument, result or state quotes the value, which helps the caller who has supplied it. But a log
has other readers, and the value may be a card number. So the place that builds such an error also gives the wording
without the value:

    raise with_quote("str '4111'", "str", ShapeError(...))

A filter on swimring's loggers applies that wording. So pass them an error as it is, never its text.
"""

import logging
import re
from collections.abc import Callable, Container
from contextlib import suppress
from typing import Final

from swimring.errors import CallError

from .nested_errors import linked_errors

_ATTRIBUTE: Final = "_swimring_quotes"
_LOGGERS: Final = "asgi", "asyncio", "client", "codec", "node", "ownership", "recipes", "rpc", "service", "storage"
"""Those that log errors of the program. A filter on their parent would not see their records."""
_QUOTE: Final = re.compile(
    r"(found [\w.]+) (?:b?['\"]|[-<\d]|True|False).{0,40}(?=, (?:allowed is|which) )"
    r"|(Input tag) '.{0,200}?'(?= found using )"  # pydantic's message for a union with a discriminator
)
"""A quote in an error of which only the text is left, since another node has sent it or a workflow has stored it."""
_WITHOUT_VALUE: Final = r"\1\2"
_ALLOWED: Final = ", allowed is "
"""Stands in the text of each `ShapeError`, between the wrong value and the annotation."""
_PARAMETER: Final = re.compile(r"\S+:\S+: \w+(?=[.\[:])")
"""A handler and its parameter, with which the text about a wrong argument begins."""
_KEY: Final = re.compile(r"key: found ['\"].*; (.*)", re.DOTALL)
"""The text about a wrong key, which ends with the rule that the key breaks: see `to_key`."""
_HANDLER: Final = re.compile(r"[^\s:]+:\S.*?: ")
"""``service:command``, with which the text about a wrong argument or item begins."""
_END_OF_ANNOTATION: Final = re.compile(r"[:;] | \(")


def with_quote[E: BaseException](quote: str, instead: str, error: E) -> E:
    """Note that the log gets ``instead`` where the text of ``error`` has ``quote``, and return the error."""
    vars(error).setdefault(_ATTRIBUTE, {})[quote] = instead
    return error


def text_for_log(stored: str) -> str:
    """Return the stored text of an error without the values that it quotes."""
    return _QUOTE.sub(_WITHOUT_VALUE, stored)


def is_worded_by_swimring(reason: str) -> bool:
    """Return whether the reason of an `InvalidRequest` may be about a type check, and is no handler's own refusal.

    Only the text can tell, since an error of a type check has no code, also in stored runs.
    """
    return bool(_HANDLER.match(reason) or _KEY.match(reason))


def text_for_strangers(text: str, known: Container[str] = ()) -> str:
    """Return the text of an error for a reader who may not have supplied the value that has failed its type check.

    The error may be from any release or from a stored run, so only its text is left. More than the quote can show the
    value: its place has the keys of maps, and a validator's message may repeat it. So this keeps only what the program
    has declared: the first clause, which names a handler or a step, then the parameter, and the annotation.

    ``known`` are the quotes of the reader's own values, such as ``'xl'``. For one of them the message stays too.
    """
    if (key := _KEY.match(text)) is not None:
        return f"the key is not valid: {key[1]}"
    before, separator, allowed = text.partition(_ALLOWED)
    if not separator or "found " not in before:
        return text
    parameter = _PARAMETER.match(text)
    subject = parameter[0] if parameter else before.partition(": ")[0].partition("found ")[0]
    kind, _, quote = before.partition(": found ")[2].partition(" ")
    if _ALLOWED in allowed:  # a value contains the separator too, so it is unknown where the annotation begins
        fault = "a value does not fit"
    elif quote in known:
        fault = f"found {kind} {quote}{_ALLOWED}{allowed}"
    else:
        fault = f"a value does not fit{_ALLOWED}{_END_OF_ANNOTATION.split(allowed)[0]}"
    return f"{subject}: {fault}".removeprefix(": ")


def _without_values(error: BaseException) -> BaseException:
    """Return ``error``, or if it quotes values, a stand-in with the same name, frames and causes, and without them."""
    errors = list(linked_errors(error))
    copies: dict[int, BaseException] = {}
    quoting = [linked for linked in errors if _quotes_of(linked)]
    if not quoting:
        return error
    # An error that wraps another one repeats its text.
    quotes = {quote: instead for quoter in quoting for quote, instead in _quotes_of(quoter).items()}
    # The library that has refused the value, such as pydantic, quotes it in a way of its own.
    refusals = {id(quoter.__cause__) for quoter in quoting if quoter.__cause__ and not _quotes_of(quoter.__cause__)}

    def reword(text: str) -> str:
        for quote in sorted(quotes, key=len, reverse=True):  # one may be the beginning of another
            text = text.replace(quote, quotes[quote])
        return text

    def copy(original: BaseException) -> BaseException:
        if id(original) in copies:
            return copies[id(original)]
        if isinstance(original, BaseExceptionGroup):
            members = [copy(member) for member in original.exceptions]
            made: BaseException = BaseExceptionGroup(original.message, members)
        else:
            made = _namesake(original, "") if id(original) in refusals else _reworded(original, reword)
        made.__notes__ = [reword(str(note)) for note in getattr(original, "__notes__", ())]
        copies[id(original)] = made
        return made.with_traceback(original.__traceback__)

    for original in errors:
        if original.__cause__ is not None:
            copy(original).__cause__ = copy(original.__cause__)
        elif original.__context__ is not None and not original.__suppress_context__:
            copy(original).__context__ = copy(original.__context__)
    return copy(error)


def _reworded(error: BaseException, reword: Callable[[str], str]) -> BaseException:
    """Return a reworded copy, if possible with the class and fields by which a program's filters sort errors."""

    def reword_field(value: object) -> object:
        return reword(value) if type(value) is str else value

    text = reword(_text_of(error))
    with suppress(Exception):  # a class may have a ``__new__`` of its own, or be frozen
        made = type(error).__new__(type(error))
        made.args = tuple(map(reword_field, error.args))
        vars(made).update({name: reword_field(value) for name, value in vars(error).items() if name != _ATTRIBUTE})
        if str(made) == text:
            return made
    return _namesake(error, text)


def _namesake(error: BaseException, text: str) -> BaseException:
    kind: type[Exception] = type(type(error).__name__, (Exception,), {"__module__": type(error).__module__})
    return kind(text)


def _quotes_of(error: BaseException) -> dict[str, str]:
    noted: dict[str, str] = vars(error).get(_ATTRIBUTE, {})
    if noted or isinstance(error, CallError):
        return noted | {found[0]: found.expand(_WITHOUT_VALUE) for found in _QUOTE.finditer(_text_of(error))}
    return noted


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - a broken ``__str__`` of the program must not cost the line
        return ""


def _reword_record(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(_without_values(arg) if isinstance(arg, BaseException) else arg for arg in record.args)
    if record.exc_info and record.exc_info[1] is not None:
        error = _without_values(record.exc_info[1])
        record.exc_info = type(error), error, record.exc_info[2]
    return True


for _name in _LOGGERS:
    logging.getLogger(f"swimring.{_name}").addFilter(_reword_record)
