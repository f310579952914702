"""The rows in the samples of each version of the schema. A later release has to read them, so they never change."""

from pathlib import Path

from swimring.identity import Fence
from swimring.storage import Due, Existing, Save, Take

SAMPLES = Path(__file__).parents[2] / "storage" / "samples"
_FENCE = Fence(1_750_000_000_000, "n1")
VERSION_1 = [
    Save(key=("links", b"deleted"), fence=_FENCE, sequence=4, content=b"answers", exists=False, may_insert=True),
    Save(key=("links", b"plain"), fence=_FENCE, sequence=1, content=bytes(range(256)), may_insert=True),
    Save(key=("links", b"\xffreminded"), fence=_FENCE, sequence=9, content=b"reminder", due_in=-1e9, may_insert=True),
]


async def check_version_1(storage):
    rows = await storage.take([Take(key=save.key, fence=_FENCE) for save in VERSION_1])
    assert [(row.fence, row.sequence, row.exists, row.content) for row in rows] == [
        (save.fence, save.sequence, save.exists, save.content) for save in VERSION_1
    ]
    assert [row.key[1] for row in (await storage.scan("links", Existing())).rows] == [b"plain", b"\xffreminded"]
    assert [row.key[1] for row in (await storage.scan("links", Due(within=0))).rows] == [b"\xffreminded"]
    assert all(await storage.save(VERSION_1))
