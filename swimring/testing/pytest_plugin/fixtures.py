"""The fixture `cluster`, and the fixtures that run in its event loop.

The cluster exists only inside of the event loop. Fixtures that take it, and async fixtures of its tests, therefore run
there, too. In pytest's set-up phase their value is a `DeferredFixture`, which `run_test` replaces by the real one.
"""

import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn

import pytest
lazy import trio

lazy from swimring._internal.hidden_errors import is_assertion, note_assertions, note_hidden
lazy from swimring._internal.nested_errors import single_error
lazy from swimring.testing.world.runtime.stray_cancellations import stray_in

from .cluster_tests import LACKING, TEST, ClusterTest, seed_of


@dataclass(frozen=True, slots=True, eq=False)
class DeferredFixture:
    """The value of a fixture between pytest's set-up phase and the event loop.

    Attributes:
        function: the fixture function; None for `cluster` itself.
        arguments: its arguments, which may be deferred, too.
    """

    function: Callable[..., Any] | None = None
    arguments: Mapping[str, Any] = field(default_factory=dict)

    @property
    def is_nursery(self) -> bool:
        """Whether this is pytest-trio's `nursery`, of which each test and fixture gets one of its own."""
        function: Any = self.function
        return function is not None and (function.__module__, function.__name__) == ("pytest_trio.plugin", "nursery")

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"{name}: this fixture exists only inside of the event loop of the cluster, "
            "so take it as a parameter of the test or of a fixture, and not by request.getfixturevalue"
        )


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> object:
    """A cluster without nodes (`swimring.testing.Cluster`) for coroutine tests and their fixtures."""
    if name := request.node.stash.get(LACKING, ""):
        advice = "upgrade swimring, or install an earlier pytest"
        pytest.fail(f"swimring needs `{name}`, which pytest {pytest.__version__} lacks: {advice}", pytrace=False)
    if TEST not in request.node.stash:
        pytest.fail(
            "the fixture `cluster` is for tests that are coroutine functions, and for fixtures of such tests; "
            "in a plain function, use run_simulation and open_sim_cluster",
            pytrace=False,
        )
    return DeferredFixture()


@pytest.fixture
def swimring_seed(request: pytest.FixtureRequest) -> int:
    """The seed of this run of the test."""
    return seed_of(request.node)


def find_cluster_test(item: pytest.Item) -> ClusterTest | None:
    """Return ``item`` as a test of this plugin; None unless it is a coroutine function that needs `cluster`."""
    if not isinstance(item, pytest.Function) or "cluster" not in item.fixturenames:
        return None
    try:
        fixtures = item._fixtureinfo.name2fixturedefs  # noqa: SLF001 - pytest has no public way
    except AttributeError as error:
        item.stash[LACKING] = str(error.name)
        return None
    if not _is_our_cluster(fixtures.get("cluster", ())):
        return None
    has_examples = hasattr(item.obj, "hypothesis")
    function = item.obj.hypothesis.inner_test if has_examples else item.obj
    if not inspect.iscoroutinefunction(function):
        return None
    for name in "cached_result", "cache_key", "finish":
        if not hasattr(fixtures["cluster"][-1], name):
            item.stash[LACKING] = name
    originals = {each: (each.func, each.argnames) for definitions in fixtures.values() for each in definitions}
    return ClusterTest(item=item, function=function, has_examples=has_examples, fixtures=originals)


def _is_our_cluster(definitions: Sequence[pytest.FixtureDef[Any]]) -> bool:
    """Return whether a test gets the fixture `cluster` of this module, or one of the project that extends it."""
    for definition in reversed(definitions):
        if "cluster" not in definition.argnames:
            return bool(definition.func.__module__ == __name__)
    return False


def defer(test: ClusterTest, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest) -> object | None:
    """Defer a fixture that takes `cluster`, one of pytest-trio, or an async one that no other plugin runs."""
    function, names = test.fixtures.get(fixturedef, (fixturedef.func, fixturedef.argnames))
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    needs_the_loop = (is_async and function == fixturedef.func) or hasattr(function, "_force_trio_fixture")
    if fixturedef.scope != "function":
        if needs_the_loop:
            # pytest has begun the set-up, and would crash at the next one. It ends only a fixture that has a result.
            fixturedef.cached_result = (None, None, None)
            fixturedef.finish(request)  # type: ignore[arg-type]
            pytest.fail(
                f"the fixture `{fixturedef.argname}` needs an event loop, and each test with `cluster` has its own: "
                f"remove scope={fixturedef.scope!r}, or make the fixture a plain function",
                pytrace=False,
            )
        return None
    arguments = {name: request.getfixturevalue(name) for name in names}
    if not needs_the_loop and not any(isinstance(value, DeferredFixture) for value in arguments.values()):
        return None
    value = DeferredFixture(_bound(function, request.instance), arguments)
    fixturedef.cached_result = (value, fixturedef.cache_key(request), None)  # type: ignore[arg-type]
    return value


def _bound(function: Callable[..., Any], instance: object) -> Callable[..., Any]:
    """Return a fixture method of a test class as a method of the instance whose test runs."""
    if instance is not None and inspect.ismethod(function) and isinstance(instance, type(function.__self__)):
        bound: Callable[..., Any] = function.__func__.__get__(instance)
        return bound
    return function


async def run_test(
    test: ClusterTest, arguments: Mapping[str, Any], cluster: object, *, on_return: Callable[[], object] = lambda: None
) -> None:
    """Set up the deferred fixtures of ``test``, run it, call ``on_return`` if it returns, and tear them down.

    If a teardown is cancelled, its `trio.Cancelled` replaces the error that is on its way out, and a scope catches it.
    So errors are kept before each teardown, and raised at the end if none has arrived there.
    """
    values: dict[DeferredFixture, Any] = {}
    failures: list[BaseException] = []
    has_returned = False

    async def value_of(argument: Any, blocks: contextlib.AsyncExitStack) -> Any:
        if not isinstance(argument, DeferredFixture):
            return argument
        if argument.function is None:
            return cluster
        if argument.is_nursery:
            nursery = await blocks.enter_async_context(trio.open_nursery())
            blocks.callback(nursery.cancel_scope.cancel)
            blocks.enter_context(_keeping_failure(failures))
            return nursery
        if argument not in values:
            given = {name: await value_of(inner, blocks) for name, inner in argument.arguments.items()}
            values[argument] = await _set_up(argument.function, given, blocks)
            blocks.enter_context(_keeping_failure(failures))
        return values[argument]

    async with contextlib.AsyncExitStack() as blocks:
        for each in test.item.funcargs.values():  # those without a parameter of the test as well: autouse, usefixtures
            if isinstance(each, trio.abc.Instrument):  # as pytest-trio does
                trio.lowlevel.add_instrument(each)
            elif isinstance(each, trio.abc.Clock):
                each.jump = _refuse_jump  # type: ignore[attr-defined]
            elif not (isinstance(each, DeferredFixture) and each.is_nursery):
                await value_of(each, blocks)
        await test.function(**{name: await value_of(argument, blocks) for name, argument in arguments.items()})
        has_returned = True
        on_return()
    if failures:
        raise failures[0]
    if not has_returned:
        note_hidden("a fixture's scope has cancelled the test before its end")


@contextlib.contextmanager
def _keeping_failure(failures: list[BaseException]) -> Iterator[None]:
    """Add the error of the block to ``failures``, without its cancellations. A stray cancellation is an error."""
    try:
        yield
    except BaseException as error:
        if stray := stray_in(error, trio.lowlevel.current_task()):
            failures.append(stray)
            raise stray from error
        cancellation, failure = BaseExceptionGroup("errors before a cancelled teardown", [error]).split(trio.Cancelled)
        if failure is None:
            note_assertions("a cancellation has replaced an error", error)
        elif cancellation is None or failure.subgroup(is_assertion):
            failures.append(failure)
        else:  # fixtures get this error with the cancellation, and may catch it on purpose
            note_hidden("an error was raised while the test was cancelled", single_error(failure))
        raise


def _refuse_jump(seconds: float) -> NoReturn:
    pytest.fail(
        f"the cluster has a clock of its own, which this fixture cannot move: write await trio.sleep({seconds})"
    )


async def _set_up(function: Callable[..., Any], arguments: dict[str, Any], blocks: contextlib.AsyncExitStack) -> Any:
    if inspect.isasyncgenfunction(function):
        return await blocks.enter_async_context(_fixture_block(contextlib.asynccontextmanager(function)(**arguments)))
    if inspect.isgeneratorfunction(function):
        return blocks.enter_context(_plain_fixture_block(contextlib.contextmanager(function)(**arguments)))
    value = function(**arguments)
    return await value if inspect.iscoroutine(value) else value


@contextlib.asynccontextmanager
async def _fixture_block(fixture: contextlib.AbstractAsyncContextManager[Any]) -> AsyncIterator[Any]:
    """Run the part of a fixture after its `yield` as pytest does: whether the test has failed or not."""
    value = await fixture.__aenter__()
    try:
        yield value
    except BaseException as error:
        if not await fixture.__aexit__(*_thrown_into_fixture(error)):
            raise
    else:
        await fixture.__aexit__(None, None, None)


@contextlib.contextmanager
def _plain_fixture_block(fixture: contextlib.AbstractContextManager[Any]) -> Iterator[Any]:
    """Do the same for a fixture that is a plain generator."""
    value = fixture.__enter__()
    try:
        yield value
    except BaseException as error:
        if not fixture.__exit__(*_thrown_into_fixture(error)):
            raise
    else:
        fixture.__exit__(None, None, None)


def _thrown_into_fixture(error: BaseException) -> tuple[Any, Any, Any]:
    """Return what a fixture sees of the failure of its test: only a cancellation, which may be by its own scope."""
    in_group = isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled) is not None
    if in_group or isinstance(error, trio.Cancelled):
        return type(error), error, error.__traceback__
    return None, None, None
