"""The logging that a program has configured works under the commands: no line is lost, and none appears twice."""

import re
import signal

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started, swimring

PROGRAM = """
import contextlib, logging, logging.config, logging.handlers
from collections.abc import AsyncIterator
from swimring import Request, Service

app = Service("shop")
FILE = {"class": "logging.handlers.RotatingFileHandler", "filename": "shop.log", "maxBytes": 300, "backupCount": 99}

def configure(*handlers):
    known = {"file": FILE, "console": {"class": "logging.StreamHandler"}}
    logging.config.dictConfig({"version": 1, "handlers": known, "root": {"level": "INFO", "handlers": handlers}})

def write(order):
    logging.getLogger("shop").info("payment taken", extra={"order": order})

@app.on("pay")
async def pay(request: Request) -> None:
    for order in range(20):
        write(order)
    raise RuntimeError("the till is broken")
"""
SETUPS = {
    "dictConfig": "configure('file', 'console')",
    "resource": """
@app.resource
@contextlib.asynccontextmanager
async def log_file(node) -> AsyncIterator[None]:
    configure("file")
    yield
""",
    "structlog": """
import structlog
structlog.configure(
    processors=[structlog.stdlib.ProcessorFormatter.wrap_for_formatter], logger_factory=structlog.stdlib.LoggerFactory()
)
configure("file", "console")
for handler in logging.getLogger().handlers:
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processor=structlog.processors.JSONRenderer()))

def write(order):
    structlog.get_logger("shop").info("payment taken")
""",
    "loguru": """
from loguru import logger

class ToLoguru(logging.Handler):
    def emit(self, record):
        logger.log(record.levelname, record.getMessage())

logger.add("shop.log")
logging.basicConfig(handlers=[ToLoguru()], level=0, force=True)

def write(order):
    [logger, logging.getLogger("shop")][order % 2].info("payment taken")
""",
}
COMMANDS = {"run": ("--listen", "127.0.0.1:0", "--join", "127.0.0.1:1"), "dev": ("-n", "1")}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("setup", SETUPS)
async def test_each_line_is_once_on_the_console_and_once_in_the_file(tmp_path, cluster, command, setup):
    (tmp_path / "shop.py").write_text(PROGRAM + SETUPS[setup])
    with trio.fail_after(HANGS):
        async with started(command, "shop:app", "--cluster", cluster, *COMMANDS[command], cwd=tmp_path) as node:
            address = re.search(r" at (\S+), process ", await node.wait_said(", process "))[1]
            await swimring("call", "shop", "pay", "--join", address)
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0
    for log in node.said, "".join(file.read_text() for file in tmp_path.glob("shop.log*")):
        assert (log.count("payment taken"), log.count("shop:pay failed")) == (20, 1), log
