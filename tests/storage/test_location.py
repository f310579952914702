"""The setting ``storage``: its spellings, and errors that never show a password."""

import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import ConfigError, MissingExtra, Service, open_node
from swimring._internal.passwords import hide_password
from swimring.node import check_settings
from swimring.storage import check_location, open_storage
from swimring.storage.postgres.storage import PostgresStorage

URL = "postgresql://ada:s3cr3t@db:5432/links?sslmode=require"


@pytest.mark.parametrize(
    ("written", "path"),
    [
        ("links.db", "links.db"),
        (" data/my links.db\n", "data/my links.db"),
        (Path("host=x"), "host=x"),
        ("postgres.db", "postgres.db"),
        ("sqlite:///links.db", "links.db"),
        ("SQLite+pysqlite:////var/lib/links.db", "/var/lib/links.db"),
        ("sqlite:///my%20links.db", "my links.db"),
        ('"links.db"', "links.db"),
        ("'sqlite:///links.db'", "links.db"),
        ("data/year=2031/us$.db", "data/year=2031/us$.db"),
        ("./year=2031/links.db", "year=2031/links.db"),
        ("backup-10:30:00.db", "backup-10:30:00.db"),
        ("~/links.db", Path.home() / "links.db"),
    ],
)
def test_a_path_or_an_sqlite_url_is_a_file(written, path):
    assert check_location(written) == Path(path).absolute()


@pytest.mark.parametrize(
    "written",
    [
        URL,
        URL.replace("postgresql", "postgres"),
        URL.replace("postgresql", "PostgreSQL+psycopg2"),
        "postgresql://db:5432/links?user=ada&password=s3cr3t",
        "host=db port=5432 dbname=links user=ada password='s3cr3t too'",
        "application_name=shop host=db port=5432 dbname=links user=ada",
        '"host=db port=5432 dbname=links user=ada"',
        f"'{URL}'",
    ],
)
def test_postgresql_is_spelt_as_in_sqlalchemy_and_libpq_and_named_without_its_password(written):
    assert PostgresStorage(check_location(written), cluster="c").name == "postgresql://ada@db:5432/links"


@pytest.mark.parametrize(
    ("written", "hint"),
    [
        ("", "outlasts"),
        (":memory:", "outlasts"),
        ("sqlite:///:memory:", "outlasts"),
        ("sqlite://links.db", "sqlite:///relative"),
        ("sqlite:///links.db?mode=ro", "without options"),
        ("sqlite:links.db", "sqlite:///PATH"),
        ("db:5432/links", "postgresql://"),
        ("ada:s3cr3t@db/links", "postgresql://"),
        ("mysql://ada:s3cr3t@db/links", "postgresql://"),
        ("postgresql:/ada:s3cr3t@db/links", "postgresql://"),
        ("postgres//ada:s3cr3t@db/links", "postgresql://"),
        ("jdbc:postgresql://db/links?password=s3cr3t", "postgresql://"),
        ("Server=db;Password=s3cr3t", "postgresql://"),
        ("Server=db;Uid=ada;Pwd=s3cr3t", "postgresql://"),
        ("db:5432:links:ada:s3cr3t", "postgresql://"),
        ("*:*:*:ada:s3cr3t", "postgresql://"),
        ('{"host": "db", "password": "s3cr3t"}', "postgresql://"),
        ("SWIMRING_STORAGE=links.db", "postgresql://"),
        ("ada@db/links", "postgresql://"),
        ('"links.db', "postgresql://"),
        ("None", "postgresql://"),
        ("postgres", "postgresql://"),
        ("hots=db dbname=links password=s3cr3t", "options of libpq"),
        *[(text, "not replaced") for text in ("${URL}", "$URL", "$(URL)", "%URL%", "{{ url }}", "$DATA/links.db")],
        ("postgresql://ada:a@s3cr3t@db/links", "%40"),
        ("postgresql://ada:a/s3cr3t@db/links", "%2F"),
        ("postgresql://ada://s3cr3t@db/links", "%2F"),
        ("postgresql://ada:%s3cr3t@db/links", "%25"),
        ("postgresql://ada:s3cr3t/links", "PORT"),
        ("postgresql+asyncpg://ada:s3cr3t@db/links?ssl=require", "write sslmode=require"),
        ("postgresql://ada:s3cr3t@db/links?sslmode=require&pgbouncer=true", "pgbouncer is none of the options"),
        ("postgresql://ada:s3cr3t@db/links?colour=red", "options of libpq"),
        (b"postgresql://ada:s3cr3t@db/links", "Storage"),
        (None, 'add storage="c.sqlite" to open_node, or --storage c.sqlite'),
    ],
)
async def test_a_wrong_setting_is_explained_without_its_password_and_creates_nothing(
    written, hint, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError) as caught:
        async with open_storage(written, cluster="c"):
            pass
    assert hint in str(caught.value)
    assert "s3cr3t" not in f"{caught.value} {caught.value!r} {caught.value.__context__}"
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ['"links.db"', "${URL}", "application_name=shop host=db", "db:5432:links:ada:s3cr3t"])
async def test_a_file_that_exists_under_a_name_that_would_be_refused_still_opens(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_storage(Path(name), cluster="c") as created, open_storage(name, cluster="c") as opened:
        assert opened.id == created.id
        assert "s3cr3t" not in opened.name


@pytest.mark.parametrize("folder", ["env=prod", "ada@work", "{{braces}}"])
def test_a_path_in_a_folder_that_exists_is_a_path(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError):
        check_location(f"{folder}/kv.sqlite")
    (tmp_path / folder).mkdir()
    assert check_location(f"{folder}/kv.sqlite") == tmp_path / folder / "kv.sqlite"
    with pytest.raises(ConfigError, match="was not replaced"):
        check_location(f"{folder}/${{NAME}}.sqlite")


@given(
    st.text(),
    st.text(),
    st.sampled_from(["postgresql://ada:{}@db/links", "host=db password={}", "db:5432:links:ada:{}"]),
)
def test_no_password_is_shown_whatever_its_characters(before, after, form):
    assert "s3cr3t" not in hide_password(form.format(f"{before}s3cr3t{after}"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_can_hold_the_url(tmp_path, encoding):
    (tmp_path / "url").write_text(f"{URL}\r\n", encoding=encoding)
    settings = check_settings((), cluster="c", storage_file=tmp_path / "url")
    assert settings.storage == URL
    assert "s3cr3t" not in repr(settings)


@pytest.mark.parametrize("content", [b"", b"SQLite format 3\0\xff", f"{URL}\n{URL}".encode()])
def test_a_file_with_anything_else_is_refused(tmp_path, content):
    (tmp_path / "url").write_bytes(content)
    with pytest.raises(ConfigError, match=r"storage_file: .*one line"):
        check_settings((), cluster="c", storage_file=tmp_path / "url")


@pytest.mark.parametrize("settings", [{"storage_file": URL}, {"storage": URL, "storage_file": "url"}])
def test_the_url_in_the_place_of_its_file_or_beside_it_is_refused(settings):
    with pytest.raises(ConfigError, match="storage_file") as caught:
        check_settings((), cluster="c", **settings)
    assert "s3cr3t" not in str(caught.value)


async def test_without_psycopg_the_error_names_the_extra(monkeypatch):
    monkeypatch.delitem(sys.modules, "swimring.storage.postgres.storage")
    monkeypatch.setitem(sys.modules, "psycopg", None)
    with pytest.raises(MissingExtra, match=r"swimring\[postgres\]"):
        async with open_storage(URL, cluster="c"):
            pass


async def test_a_node_without_durable_keys_opens_no_file(tmp_path):
    app = Service("plain")
    app.own_keys(int, replicas=0)
    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"], storage=tmp_path / "new/states.sqlite"):
        assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["<dbname>", "${DB}", "$DB", "%DB_NAME%", "{{db}}", "shop-<stage>", "None"])
@pytest.mark.parametrize("server", ["mongodb://db/", "mongodb+srv://ada:s3cr3t@db/", "postgres://db/", "sqlite:///"])
def test_a_placeholder_in_a_url_is_refused_unless_it_is_encoded(server, name):
    with pytest.raises(ConfigError, match="was not replaced by its value") as refusal:
        check_location(server + name)
    assert "s3cr3t" not in str(refusal.value)
    check_location(server + "".join(f"%{byte:02X}" for byte in name.encode()))


@pytest.mark.parametrize("url", ["postgres://ada:${x}<y>@db/shop?options=$user", "mongodb://db/%C3%A4pfel%20shop"])
def test_passwords_options_and_escapes_are_no_placeholders(url):
    check_location(url)
