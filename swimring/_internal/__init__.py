"""Small tools that several layers use. They are unrelated, so each is imported from its own module.

Where a change goes:

A difference between systems
    Decided in: `./platforms.py`.
    Carried out by: the same, and `swimring/net/platforms.py`.

A command of the namespace `swimring`
    Decided in: `./commands.py` (right, bound); `swimring/service/builtin_api.py` (its types, if it
    crosses packages).
    Carried out by: `swimring/node/requests/builtin_handlers.py`, or a method that `Ownership.register` names.
    `tests/compatibility/test_own_commands.py` checks the contract of the previous release.
"""

__all__: list[str] = []
