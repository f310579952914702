"""`pytest --naive` runs the same tests on the shop with the bug."""

import carts
import naive_carts
import pytest
from shop import Shop


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option ``--naive``."""
    parser.addoption("--naive", action="store_true", help="test the service with the bug")


@pytest.fixture
def shop(pytestconfig: pytest.Config) -> Shop:
    """Return the shop to test."""
    return naive_carts.shop if pytestconfig.getoption("naive") else carts.shop
