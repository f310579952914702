"""The three deploys of a wallet whose euros become cents, and a service that keeps it."""

from pydantic import BaseModel

from swimring import Request, Service, upgrade
from tests.support.values.stored_values import Hashed, digest


def to_cents(old):
    old["cents"] = old.pop("euros", 0) * 100
    return old


def to_euros(new):
    new["euros"] = new.pop("cents", 0) // 100
    return new


class Euros(BaseModel):
    password: Hashed
    euros: int = 0


@upgrade(2, to_cents, down=to_euros)
class CentsWrittenAsEuros(BaseModel):
    password: Hashed
    cents: int = 0


@upgrade(2, to_cents)
class Cents(BaseModel):
    password: Hashed
    cents: int = 0


DEPLOYS = [(Euros, "euros", 1), (CentsWrittenAsEuros, "cents", 100), (Cents, "cents", 100)]
"""The class, the name of its amount, and one euro in that field."""


def program(kind, name, euro, *, durable):
    app = Service("wallets")
    wallets = app.own_keys(kind, durable=durable, initial=lambda: kind(password="tulip"))

    @app.on("add", once=True)
    async def add(request: Request) -> int:
        """Add a euro; return the cents."""
        wallet = wallets.of(request).state
        assert wallet.password == digest("tulip")
        setattr(wallet, name, getattr(wallet, name) + euro)
        return getattr(wallet, name) * 100 // euro

    @app.on("cents")
    async def cents(request: Request, wallet: kind) -> int:
        return getattr(wallet, name) * 100 // euro

    return app
