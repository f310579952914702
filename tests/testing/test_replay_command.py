"""The options in the command that replays a failed test."""

import pytest

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ("shop --rootdir shop --tb=short", "--rootdir shop --tb=short"),
        ("--rootdir shop shop", "--rootdir shop"),
        ("--rootdir=shop shop", "--rootdir=shop"),
        ("--showlocals shop --doctest-glob shop", "--showlocals --doctest-glob shop"),
    ],
)
def test_an_option_keeps_a_value_that_equals_the_path_of_the_tests(pytester, monkeypatch, given, kept):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (pytester.mkdir("shop") / "test_it.py").write_text("async def test_it(cluster):\n    assert cluster.nodes\n")
    done = pytester.runpytest_inprocess("-pswimring.testing.plugin", *given.split())
    assert f"::test_it' {kept} --swimring-seed 0" in str(done.stdout)
