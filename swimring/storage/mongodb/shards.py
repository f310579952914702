"""Supports a sharded MongoDB, in which a *router* spreads one collection over several servers, the *shards*.

Each shard has ranges of document ids. The ids of rows begin with a hash in hexadecimal, so `spread` can cut a new
collection into equal ranges. `read_shard_map` reads the present ranges, by which a node keeps the statements for a
shard that hangs apart from the others. The router finds each document anyway, so an outdated map is only slower, not
wrong.
"""

import bisect
import itertools
from dataclasses import dataclass
from typing import Final

from bson import MaxKey, MinKey
from pymongo.errors import OperationFailure

from swimring.errors import ConfigError

from .database import NOT_ALLOWED, Database

_SHARD_KEY: Final = {"_id": 1}
_ADVICE: Final = (
    "all keys count as one shard, which may get all writes; "
    'unless that is done, run sh.shardCollection("{collection}", {{_id: 1}}), give each shard an equal range of the '
    'hexadecimal ids with db.adminCommand({{moveRange: "{collection}", min: ..., max: ..., toShard: ...}}), and grant '
    "the nodes' user the action find on config.collections and config.chunks"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardMap:
    """The ranges of the collection. By default there is one, on a shard without a name."""

    starts: tuple[str, ...] = ("",)
    """The first id of each range, in order."""
    shards: tuple[str, ...] = ("",)
    """The shard of each range."""
    advice: str | None = None
    """What to run if there is a router, but the collection is not sharded or the user may not see that."""

    def shard_of(self, document_id: str) -> str:
        """Return the name of the shard that has a document."""
        return self.shards[bisect.bisect_right(self.starts, document_id) - 1]


def read_shard_map(database: Database) -> ShardMap:
    """Return the ranges of a database behind a router.

    Raises:
        ConfigError: the collection has another shard key. Ids would not be unique, or each read would need all shards.
    """
    config = database.client.config
    name = database.current.full_name
    unknown = ShardMap(advice=_ADVICE.format(collection=name))
    try:
        collection = config.collections.find_one(name)
        if collection is None or collection.get("unsplittable"):
            return unknown
        if collection["key"] != _SHARD_KEY:
            reason = f"{name} has the shard key {collection['key']}; shard it by ranges of the id: {{_id: 1}}"
            raise ConfigError("storage", database.url.name, reason)
        chunks = list(config.chunks.find({"uuid": collection["uuid"]}, ["min", "shard"], sort=[("min", 1)]))
    except OperationFailure as error:
        if error.code in NOT_ALLOWED:
            return unknown
        raise
    ranges = {"": ""}
    for chunk in chunks:
        start = chunk["min"]["_id"]
        if not isinstance(start, str):  # the first range begins at MongoDB's MinKey
            start = ""
        ranges[start] = chunk["shard"]
    return ShardMap(starts=tuple(ranges), shards=tuple(ranges.values()))


def spread(database: Database) -> None:
    """Give each shard an equal range of a new collection, if the user may. An unsharded collection is correct, too.

    The balancer would not do it: it compares only sizes, however uneven the load is.
    """
    admin = database.client.admin
    name = database.current.full_name
    present_cuts = read_shard_map(database).starts[1:]
    try:
        shards = sorted(shard["_id"] for shard in admin.command("listShards")["shards"])
        cuts = [f"{number * 0x10000 // len(shards):04x}" for number in range(1, len(shards))]
        if not set(present_cuts) <= set(cuts):  # an administrator has chosen the ranges
            return
        admin.command("shardCollection", name, key=_SHARD_KEY)
        edges = [{"_id": edge} for edge in (MinKey(), *cuts, MaxKey())]
        for shard, (start, end) in zip(shards, itertools.pairwise(edges), strict=True):
            # A range can return to a shard only when that has deleted its old copy, which by default is much later.
            admin.command("moveRange", name, min=start, max=end, toShard=shard, waitForDelete=True)
    except OperationFailure as error:
        if error.code not in NOT_ALLOWED:
            raise
