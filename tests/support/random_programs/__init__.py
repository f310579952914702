"""Programs over the API of keys that a seed draws, and a sequential model that judges their histories.

Most faults sit where two features cross, and tests that are written one by one miss those places.

    programs.py     what a program is, and how it is drawn
    handlers.py     the services of a program, whose handlers record what they find and do
    execution.py    the callers and the faults, in a simulated cluster
    model.py        the guarantees of one key
    allowances.py   each exception to them, with the sentence of the manual that allows it
    reduction.py    makes a failing program small
    races.py        programs of another kind: many calls that overlap in one key, judged by the total of their items.
                    They also have resources, state objects that these keep, and tasks that outlive their handlers
    state_types.py  the classes of their states

Not drawn: cycles of calls, partitions of keys in memory, wrong clocks, deploys, and bodies of workflows.
The model finds a key that expires too early, but not one that expires too late.
"""
