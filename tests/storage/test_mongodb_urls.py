"""A URL of MongoDB that cannot work gives one clear line, before any server is asked."""

import subprocess
import sys

import pytest

from swimring.errors import MissingExtra
from swimring.storage import check_location, open_storage
from swimring.storage.database_copy import copy_database
from swimring.storage.mongodb.url import MongoUrl
from tests.support.databases.mongo_servers import refusal_of

PLACE = "127.0.0.1:1/shop"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("mongodb://db/shop", "mongodb://db/shop"),
        ("mongodb://ada:a%2Fb@a:1,[::1]:2,c/shop?tlsCertificateKeyFilePassword=x", "mongodb://ada@a:1,[::1]:2,c/shop"),
        ("mongodb+srv://ada:x@db.shop.test/shop?w=1", "mongodb+srv://ada@db.shop.test/shop"),
    ],
)
def test_the_name_of_a_url_has_no_secret(url, name):
    assert MongoUrl(check_location(f" {url}\n")).name == name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "advice"),
    [
        *((f"mongodb://ada:sesame{sign}sesame@{PLACE}", "/ as %2F") for sign in "/@:?"),
        (f"mongodb://ada:12/sesame?sesame@{PLACE}", "/ as %2F"),
        (f"mongodb://ada:sesame%@{PLACE}", "% as %25"),
        ("mongodb://ada:sesame@127.0.0.1:1/?authMechanismProperties=AWS_SESSION_TOKEN:sesame", "/DATABASE"),
        *((f"mongodb://ada:sesame@127.0.0.1:1{end}", "database is missing") for end in ("", "/", "?w=1", "/?w=1")),
        ("mongodb://ada:sesame/shop", "USER:PASSWORD@HOST"),
        (f"mongodb:/ada:sesame@{PLACE}", "mongodb://"),
        ("mongodb", "mongodb://"),
        (f"mongodb://ada:sesame@{PLACE}?tls=ture", "the option tls is unknown, or its value is wrong"),
        (f"mongodb://ada:sesame@{PLACE}?sslmode=require", "the option sslmode is unknown"),
        (f"mongodb://ada:sesame@{PLACE}?tlsCAFile=missing.pem", "cannot read the file in tlsCAFile=missing.pem"),
        (f"mongodb://ada:sesame@{PLACE}?tlsCAFile={__file__}", "a certificate file cannot be used"),
    ],
)
async def test_a_wrong_url_is_refused(url, advice):
    assert advice in await refusal_of(url)


async def test_a_missing_driver_names_its_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "pymongo", None)
    with pytest.raises(MissingExtra, match=r"\[mongodb\]"):
        async with open_storage(f"mongodb://{PLACE}", cluster="c"):
            pass
    with pytest.raises(MissingExtra, match=r"\[mongodb\]"):
        await copy_database(f"mongodb://{PLACE}", "unused.sqlite")


@pytest.mark.slow
def test_nodes_on_the_other_databases_do_not_import_the_driver(tmp_path, postgres):
    program = """
import sys, trio, swimring, swimring.recipes, swimring.testing, swimring.storage.database_copy

async def main(storage):
    store = swimring.recipes.KeyValue("prices", int, durable=True)
    async with swimring.open_node(store, storage=storage, listen="127.0.0.1:0", join=[]) as node:
        await store.put(node, "k", 1)

for storage in sys.argv[1:]:
    trio.run(main, storage)
assert not {"pymongo", "bson"} & sys.modules.keys()
"""
    storages = tmp_path / "prices.sqlite", postgres.url(postgres.new_database())
    subprocess.run([sys.executable, "-c", program, *storages], check=True)
