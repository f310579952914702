"""An import and `open_node` leave the process as they found it. This file is also the program that compares."""

import gc
import importlib
import logging
import os
import resource
import signal
import subprocess
import sys
import threading
import warnings
from pathlib import Path

import trio

MODULES = ("asgi", "cli", "client", "node", "observe", "recipes", "storage", "testing", "testing.plugin")


def settings_of_process():
    root = logging.getLogger()
    loggers = [logging.getLogger(name) for name in list(root.manager.loggerDict) if name.startswith("swimring")]
    return {
        "signals": {number: signal.getsignal(number) for number in signal.valid_signals()},
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "root logger": (root.level, [*root.handlers], [*root.filters], [*logging.lastResort.filters]),
        "loggers": [one for one in loggers if one.level or one.handlers or not one.propagate],
        "logging": (root.manager.disable, logging.getLoggerClass(), logging.getLogRecordFactory()),
        "warnings": ([*warnings.filters], warnings.showwarning),
        "hooks": (sys.excepthook, sys.unraisablehook, sys.breakpointhook, threading.excepthook),
        "tracing": (sys.gettrace(), sys.getprofile()),
        "generators": sys.get_asyncgen_hooks(),
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), [*gc.callbacks]),
        "limits": (resource.getrlimit(resource.RLIMIT_NOFILE), sys.getrecursionlimit(), sys.getswitchinterval()),
        "environment": (dict(os.environ), Path.cwd()),
        "imports": ([*sys.path], [*sys.meta_path]),
        "streams": (sys.stdin, sys.stdout, sys.stderr, sys.stdout.errors),
    }


def report(moment, before):
    print(moment, [name for name, value in settings_of_process().items() if value != before[name]])  # noqa: T201


async def compare():
    before = settings_of_process()
    for name in MODULES:
        importlib.import_module(f"swimring.{name}")
    report("imported", before)
    from swimring import open_node
    from swimring.recipes import KeyValue

    values = KeyValue("values", int, replicas=1)
    async with open_node(values, listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        await values.put(node, "k", 1)
        report("open", before)
        await node.set_for_all("log-level", "error")
        report("with a level for all", before)
    report("closed", before)


def test_an_import_and_a_node_change_only_what_the_manual_lists():
    done = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    expected = [
        "imported []",
        "open ['signals', 'generators']",
        "with a level for all ['signals', 'root logger', 'generators']",
        "closed []",
        "after the run []",
    ]
    assert done.stdout.splitlines() == expected, done.stderr


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    importlib.import_module("fastapi")  # what other packages do at their import is not swimring's doing
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs without it
    at_first = settings_of_process()
    trio.run(compare)
    report("after the run", at_first)
