"""What a task of a workflow can await: how each kind is identified, tried, and read from the journal.

    Operation                       has an id, and decodes its outcome                 operation.py
    ├─ Draw, Timer, Continuation    need no try
    └─ Effect                       is tried until it has an outcome                   effect.py
       ├─ StepCall                  a function of the program                          step_call.py
       └─ HandlerCall, ResultWait   a handler of some service; the end of another run  handler_call.py

An operation lives in memory, for one invocation. Its stored twin is a `Pending`, and later an `Entry`, with the same
id. Invariant: the workflow gets each outcome from its encoded form, also the first time, so all invocations see the
same value.

The id ``step charge 9f3c1a52d07be846 2`` names the second step of that name and digest in its journal. The digest is
that of the arguments. Draws and timers have none: ``sleep 1``, ``wait paid 3``.

Ids are part of the stored format: see docs/spec/workflows.md. `signatures.py` makes the digest of arguments in them,
`step_call.py` finds the name of a step, and `namesakes.py` tells apart two steps of one name. `result_types.py`
finds the steps of a workflow before it runs.
"""

__all__: list[str] = []
