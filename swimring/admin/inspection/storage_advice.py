"""The meaning and the remedy of each reason for which a database fails."""

from typing import Final

from swimring._internal.failure_codes import FailureCode

_ADVICE: Final[dict[str | None, tuple[str, str]]] = {
    None: (
        "the database fails or does not answer",
        "check that the database runs, that this node reaches it, and that its disk has room; read its log",
    ),
    FailureCode.READ_ONLY: (
        "the database is read-only",
        "make sure that the primary runs, and that --storage names it; if it is lost, promote the standby; "
        "on a primary, turn default_transaction_read_only off",
    ),
    FailureCode.LOGIN: (
        "the database refuses the login",
        "correct the user and password in the file of --storage-file, or in --storage with a restart; "
        "if they are right, let that user log in from this machine",
    ),
    FailureCode.LOCKED: (
        "a lock in the database blocks this node",
        "end the transaction that holds the lock, such as a migration; pg_locks and pg_stat_activity show it",
    ),
    FailureCode.DISK_FULL: (
        "the disk of the database is full",
        "free space on that disk, or enlarge it; delete none of the database's own files",
    ),
    FailureCode.CONNECTIONS: (
        "the database has no free connection",
        "close idle connections of other programs, or raise max_connections or the limit of the user or pooler; "
        "each node needs two",
    ),
    FailureCode.RIGHTS: (
        "the node's user lacks a right, or a table or the database is missing",
        "grant the right that the error names, or bring back the user, table or database that was dropped or renamed",
    ),
    FailureCode.REPLACED: (
        "the database was deleted or replaced under this node",
        "make sure that the right data is in its place, and restart the node",
    ),
}
_OTHER_REMEDIES: Final[dict[tuple[str, str | None], str]] = {
    ("postgresql", None): (
        "check that the database runs, that this node reaches it, and that its disk has room; read its log; "
        "if only writes hang, look for a synchronous standby that is down"
    ),
    ("sqlite", None): "check that the file's disk works and has room; if the file is damaged, restore a backup",
    ("sqlite", FailureCode.READ_ONLY): "make the file, its folder and its file system writable, and restart the node",
    ("sqlite", FailureCode.LOCKED): (
        "end the transaction that holds the lock, as in a migration or an sqlite3 shell, or resume a stopped process"
    ),
    ("mongodb", FailureCode.READ_ONLY): (
        "start enough members to elect a primary, and name the replica set in --storage; or lift the block on writes"
    ),
    ("mongodb", FailureCode.LOCKED): (
        "end the operation that holds the lock, which db.currentOp() shows; after a backup, run db.fsyncUnlock()"
    ),
}


def advice_for(kind: str, code: str | None) -> tuple[str, str]:
    """Return the meaning and the remedy for a kind of database and a `FailureCode`."""
    meaning, remedy = _ADVICE.get(code, _ADVICE[None])
    return meaning, _OTHER_REMEDIES.get((kind, code), remedy)
