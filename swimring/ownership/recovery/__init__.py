"""Recovery after a pause or a partition: a node finds out which of its open keys another node has opened meanwhile.

    @app.on("deposit", once=False)
    async def deposit(request: Request, cents: int) -> int:
        own = accounts.of(request)
        own.state.cents += cents
        await own.checkpoint()
        return own.state.cents

Node A has an account open. Its process stops for 20 s, or the network cuts it off. The other nodes declare it dead, and
B opens the account from a replica and takes a deposit. Then A is back, and still has the account open. It would answer
with the old balance, and acknowledge deposits that the copy of B overwrites.

This is the *stale leaseholder*, and the remedy is the *revalidation* of its leases. The node asks the members whether
they have seen a later fence, and ends those leases. It keeps the others, because a closed key loses its changes since
the last checkpoint. `swimring.ownership` defines lease, claim, commit and copy. The other words:

    member        a node that gossip lists as running. It is *lost* when it drops out of the list, rightly or not
    record        what gossip says about one member. A newer record of a lost member brings it back
    rings         the members, and for each service the hash ring that names the owner of each key
    history       the earlier rings, by which a claim finds the nodes that may still have a copy of its key
    fence         ``(number, owner)``, greater with each opening of a key. The examples show only the number
    last write    ``(fence, sequence)`` of the last acknowledged checkpoint of a key. The greater one wins when two
                  copies meet. Opening a key gives it a new fence, but leaves its last write as it was
    resting key   a key that was closed to save memory, and may open again under its old fence, without a claim

Invariant: once a node has noticed a pause or the end of a partition, it acknowledges no checkpoint before the members
have answered. After a pause, it also begins and answers no call. The exceptions:

- A member that has died meanwhile cannot be asked. Its takeover shows only if another node has seen its fence.
- After a partition the check is a best effort, because keys in memory stay available on both sides. A checkpoint waits
  for one second at most, only for the recoveries that began before its wait, and an unknown answer ends no lease.

    after a pause                                      after a partition
    1. noticed by a gap in the clock                   1. noticed when a lost member returns, or when this node
    2. all open leases become UNCONFIRMED                 learns that it was declared dead
    3. ``presence``: did you ever lose this node?      2. checkpoints wait; leases stay OPEN
    4. if so, ``superseded``: did you open this key?   3. ``fences``: have you seen a later fence, or a later write?
    5. each lease becomes OPEN again, or ends          4. the leases of those keys end
    `swimring.ownership.leases.pauses`: 1, 2 and 5     `partition_recovery.py`: all steps
    `pause_recovery.py`: 3 and 4

`lost_keepers.py` acts during a partition: it keeps the smaller side from beginning keys from nothing.
`messages.py` has the three questions and their answers, and `member_answers.py` is the side of the member that is
asked. `swimring.ownership.ownership` sends the heartbeats, reports the events of step 1, and registers the answers.
`swimring.ownership.replication.backend` starts `PauseRecovery`, and its `commit` upholds the invariant: it waits for
both recoveries before it sends a copy, and again before it acknowledges. Durable keys need neither file of questions:
the row has the fence, so the database refuses a stale owner. Both recoveries call `LeaseTable.note_absence`, so that
such an owner finds out before it runs a handler.

The states of a lease that matter here; `swimring.ownership.leases.states` has the whole table:

    state                                   in HOLDING (`is_held`):    in FENCED:           a pause makes it
                                            may answer and commit      can be superseded
    OPEN                                    yes                        yes                  UNCONFIRMED
    MOVING, during a hand-off               yes                        yes                  CLOSED
    UNCONFIRMED, until step 5               no                         yes
    WAITING, CLAIMING, CLOSED               no                         no

The named cases, each with its test in tests/ownership/recovery/test_cases.py:

    unnoticed pause     no member has lost this node, so none has opened a key, and no key is asked about
    takeover            a member has opened the key under a later fence, so the lease here ends
    newcomer            a member has joined during the pause; the others name it, and it is asked too
    second pause        the process pauses during the recovery, so the answers are outdated, and it asks again
    moving key          the key was being handed off when the pause began, and its lease ends without a question
    unknown answer      a member refuses, or its answer has the wrong shape. After a pause, the worse answer is assumed:
                        it has lost this node, or has opened the keys. After a partition, the answer is ignored
    restarted member    a member returns as a new process, which has opened nothing, and is not asked
    one-sided loss      only the others have lost this node, so no member returns here, and it asks all
    missed write        this node has the later fence, but the other side has the later write; the lease here ends
    silent member       a member returns and does not answer; checkpoints go on after a second, and so do the questions
"""

__all__: list[str] = []
