"""The plugin that shortens the start of README's command in a fresh clone. Other runs are left as they are.

- All workers import the same files in the same order, so each would rewrite the assertions of every file, just before
  another one has cached them. Here each first fills pytest's cache for its own share, and imports nothing.
- Hypothesis would parse each imported module of swimring, to draw its constants now and then. Here it draws only its
  own constants.

Neither library has a public way to do that.
"""

import sys
from contextlib import suppress

import pytest
from _pytest.assertion import rewrite
from hypothesis.internal.conjecture import providers

from tests.support.suite.tiers import has_no_quick_test


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session):
    config = session.config
    if config.getoption("markexpr") != "not slow" or config.args_source is not config.ArgsSource.TESTPATHS:
        return
    providers.is_local_module_file = lambda _: False
    if hasattr(config, "workerinput") and not sys.dont_write_bytecode:
        for path in _share_of_worker(config):
            with suppress(Exception):  # the import of the file does the same, and reports what is wrong with it
                _fill_cache(path, config)


def _share_of_worker(config):
    files = sorted(path for place in config.args for path in (config.rootpath / place).rglob("test_*.py"))
    number = int(config.workerinput["workerid"].removeprefix("gw"))
    return files[number :: config.workerinput["workercount"]]


def _fill_cache(path, config):
    cached = rewrite.get_cache_dir(path) / f"{path.stem}{rewrite.PYC_TAIL}"
    if cached.exists() or has_no_quick_test(path, path.relative_to(config.rootpath).as_posix()):
        return
    cached.parent.mkdir(parents=True, exist_ok=True)
    stamp, code = rewrite._rewrite_test(path, config)
    rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, cached)
