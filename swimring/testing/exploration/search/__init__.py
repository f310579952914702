"""The search of an exploration: choose the faults for a plain test, and decide what each run shows.

This handler passes its test. Yet if the node crashes after the charge, the caller repeats the call, and pays twice:

    @app.on("pay", once=True, cancellable=False)
    async def pay(request, cents):
        await bank.charge(cents)
        paid.of(request).state += cents

The standard name is systematic fault injection: run the test once as it is, and then once for each fault. The terms:

    script           the record of the run without faults
    step             a call that the test itself makes, or a stream that it reads to its end
    point, passage   a place where a fault can begin, such as an ``await``; and one time that the program passes it
    trial            the test with a fault of some *kind*, such as a crash. It waits in the queue of its *family*
    host fault       a crash, partition, pause or freeze. Only during these does the test go on calling
    overlap          a race as a fault: one step is held back, while a later one, its *partner*, is sent
    control run      a run with the waits of a failed trial, but without its fault
    prompted run     a run that shows the test the script's answers, so that it reaches its end
    ordinary trial   one that stays undecided if a sound program could end in the same way, as by a hang
    extra trial      one that tolerates less, or has a fault that is less trusted: `faults.is_extra`
    second look      an extra trial that repeats an undecided ordinary one
    fallback         the program's deliberate answer to a failed call

`verdicts` has the whole way from a run to its verdict and its severity. ``--swimring-explore-strict`` makes a search
*strict*: a warning then fails the test, unless a sound program can end in the same way.

Invariant: unless the search is strict, the test fails only by an ordinary trial that no control run and no recognised
fallback explains, or by an error that outlasts the recovery. It passes only if the survived ordinary trials, plus the
warnings of ordinary trials, outnumber the undecided host faults. If it does neither, it has no verdict.

Read in this order. The folder starts no simulation: `runs.RunTrial` is all that it needs from outside.

    trial_loop                       the loop, and the way of one failure from its run to the result
    verdicts                         the table of rules; `symptoms` answers its questions about an error
    faults                           a fault as a value, and `TRAITS`, the table of all kinds
    judge, *_judge                   the further runs, which only find evidence; `serial_orders` helps with an overlap,
                                     and `background_work` with one of workflow runs or reminders
    ordinary_trials, extra_trials    which failures the user gets to see; `fallbacks` finds the call to blame
    globals_check                    which trial has broken a global of the user
    kinds/, agenda                   one class for each kind of fault, and the order of the trials
    runs, script, answers            the values. `runs.Policy` has what differs in the run of an extra trial
    findings, reports                the counts, the warnings and their words

A *key* is an actor of swimring, and a *cast* is a call without a reply. A key *in memory* has state that is not saved.

The code marks each named case with ``# case:``. They have tests in ``test_search_cases.py``,
``test_explored_programs.py``, ``test_explored_web.py``, ``test_explored_keys.py``, ``test_explored_work.py``,
``test_explored_repetitions.py`` and ``test_leaks_and_stamps.py``. The last column is for a usual search:

    wrong result    a crash makes the test fail, and the same waits without it do not        the test fails
    reported fault  the test ends with the error that reports the fault, as ConnectionLost   undecided
    refused request ``raise_for_status`` ends the test with a status such as 401             warns
    slow test       the waits alone fail the test, as one that measures its duration         undecided
    lost guest      the test counts on its own stream, which the fault has ended             undecided
    unchecked fault the test ends before it could notice the fault                           shows nothing
    fallback        a call between services fails, and the answer changes                    warns
    half done       after a lost reply, some answers show the effect and others do not       warns
    denied effect   the test accepts a fallback, but not after a call that has run           the test fails
    paused callee   a pause or crash fails such a call, and a clean fallback follows         warns
    accepted call   a fallback at a name that the user has marked with ``swimring_accept``   left out, and counted
    lasting error   work in the background still repeats an error after the recovery         the test fails
    leaked permit   a caller gives up for good, and the next one is never served             warns
    clock behind    a machine whose clock is behind turns two times around                   warns
    opposite locks  two steps that are made to overlap both hang                             the test fails
    slow poller     an overlap lasts until work in the background has seen it                the test fails
    stale cache     a read has overlapped a write, and is still old when it is asked again   the test fails
    late retry      a write comes between an idempotent write and its retry, which counts    the test fails
    stale view      a consumer stores what it has read before an `await`, over a write       the test fails
    noticed race    the same write makes it take a branch that neither order takes           undecided
    two ways        a later write overtakes a sent call, and the final answers change        warns
    lost for good   stored work swallows the error of a call, and no answer says so          the test fails
    left half done  a caller leaves for good, and only some later answers show its call      warns
    other order     an overlap gives the answers of the opposite order                       survived
    broken global   after an extra trial, the test fails even without a fault                no verdict
"""

__all__: list[str] = []
