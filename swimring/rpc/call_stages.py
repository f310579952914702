"""The life cycle of an `IncomingCall`: the stage that it is in, and the answer that it has stored.

A call only moves forward, and may skip stages. Only `IncomingCall` changes these two values.

    stage       is entered by                          with the answer
    WAITING     the arrival                            NONE; it becomes FAILURE if the call is refused
    RUNNING     `run`, from WAITING                    NONE
    ANSWERING   the end of `run`, from RUNNING         any; NONE and UNWANTED if the handler was cancelled
                `run`, from WAITING                    NONE if the call was cancelled, FAILURE if it was refused
    CONCLUDED   sending the answer, from ANSWERING     any but UNWANTED; NONE only if no caller waits
                `conclude`, from WAITING               as it was: the caller of a call that was held back has gone

Until it is sent, any answer may still become a FAILURE, for example because its caller does not read.

Three facts are independent of both. Each becomes true at most once, and stays so:

    ``begun``       the application's handler has started, so a failure says "maybe executed". `Serve` sets it
    ``cancelled``   CANCEL has arrived, so DONE is sent if there is no answer. The session may set it first
    ``is_lost``     the connection has ended, so nothing is sent
"""

from __future__ import annotations

import enum


class Stage(enum.Enum):
    """How far an incoming call has come."""

    WAITING = "no worker has it: it is queued, or held back until its peer reads earlier answers"
    RUNNING = "a worker runs `Serve` in a cancel scope"
    ANSWERING = "its worker has to send the answer, and may wait for credit"
    CONCLUDED = "the answer has left or is not needed"


class Answer(enum.Enum):
    """The kind of answer that an incoming call has stored."""

    NONE = "none yet, or the handler was cancelled"
    UNWANTED = "none, because the caller has reset the items; a FAILURE follows"
    VALUE = "the result of the handler, as a whole frame"
    RELAYED = "the value or the failure record of another node, as it arrived"
    FAILURE = "the record of an error or of a refusal"
