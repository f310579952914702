"""Driving the runs that one node owns.

Each object has one job, and only its own methods assign to its fields:

    Runner               one for the node: handles the reminder of each run                    runner.py
    ├─ RunSlots          the runs that count against `at_once`                                 suspension.py
    ├─ StepTasks         runs the steps, which outlive an execution                            step_tasks.py
    │  ├─ Supervisors    the parents of their tasks                                            supervisors.py
    │  └─ Interruption   one for each try: cancels its blocks of `Step.interruptible`          interruption.py
    └─ Execution         one for each run in memory: the loop                                  execution.py
       ├─ Journal        moves operations into the state and the records, and checkpoints      journal.py
       ├─ Tries          plans and begins tries, and takes their results                       tries.py
       ├─ Suspension     decides whether a run that waits stays in memory                      suspension.py
       └─ LateSignals    holds the senders of signals that may never be read                   late_signals.py

The way of one step, whose order is the invariant of the package:

    the function awaits `run.step`    `Invocation.settle` returns the operation, and `Tries.enqueue` queues it
    `Tries.plan`                      writes into the state that try 1 begins on this node
    `Journal.checkpoint`              commits that, with all earlier outcomes
    the try begins                    `StepTasks.begin`
    `Tries.take_outcome`              gives its result to `Pending.end_try`, which returns an outcome or plans a try
    `Journal.append`                  moves the operation to the journal. The next checkpoint commits that
    `Invocation.deliver`              the function goes on

A step's result is always held by some object until a commit has it, so that a move of the key does not repeat the step:

    `StepTasks`              holds it from the end of the try until `release`, or until it has been handed in
    `Tries._ended`           holds it for the execution, until `take_outcome`
    `Tries._unreleased`      then holds the name of the try, and calls `release` after the next checkpoint
    `OpenRun.results`        holds a result that was handed in, for an owner that cannot collect it from its node

An execution takes the key's turn for each pass of its loop. Other handlers, such as that of a signal, run between them.
"""

__all__: list[str] = []
