"""The answer to an ordinary first mistake says what to write."""

import numpy as np
import pytest
from numpy.typing import NDArray

from swimring import ConfigError, InvalidRequest, LocalProtocolError, Request, Serializer, Service, codec
from swimring.codec import compiler
from tests.support.system.command_runner import run

pytestmark = pytest.mark.slow

__all__ = ["run"]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("serve", 'Did you mean "run"?'),
        ("help", " run, "),
        ("state frob", "commands: list, find, show"),
        ("call hello greet --name Ada", "as name=VALUE"),
        ("bench hello greet --full-name=Ada", "as full_name=VALUE"),
        ("call hello greet --onec", "Did you mean --once?"),
        ("run hello:app --reload", "swimring dev TARGET --reload"),
    ],
)
def test_a_wrong_command_line(run, line, advice):
    status, _, err = run(*line.split())
    assert status == 2
    assert advice in err


@pytest.mark.slow
async def test_a_key_by_name_or_a_forgotten_key(cluster):
    app = Service("hello")

    @app.on("greet")
    async def greet(request: Request, name: str) -> None: ...

    (one,) = await cluster.start(1, app)
    with pytest.raises(InvalidRequest, match="the key is given by position"):
        await one.node.call(greet, key="k", name="Ada")
    with pytest.raises(InvalidRequest, match="The key comes before") as raised:
        await one.node.call(greet, "Ada")
    assert str(raised.value).count("maybe_executed") == 1


def test_each_advice_for_an_array_of_numpy_works(monkeypatch):
    monkeypatch.setattr(compiler, "_registered", {})
    array = np.arange(2)
    with pytest.raises(LocalProtocolError, match=r"tolist\(\), or call swimring.codec.register"):
        codec.encode(array)
    codec.register(np.ndarray, dump=np.ndarray.tolist, load=np.array)
    with pytest.raises(ConfigError, match="write ndarray"):
        Serializer(NDArray[np.int64])
    assert Serializer(np.ndarray).dump(array) == codec.encode(array.tolist())
