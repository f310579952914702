"""A plugin of pytest that saves the coverage of each process when its tests end.

Coverage saves at exit. But xdist kills a worker that needs over ten seconds to exit, and does not report that.
"""

import coverage


def pytest_sessionfinish():
    coverage.Coverage.current().save()
