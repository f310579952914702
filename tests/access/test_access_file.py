"""The access file is read as its author sees it, and each mistake in it is an error that names the key."""

import codecs

import pytest

from swimring import ConfigError
from swimring.access import read_access_file
from tests.support.access.access_teams import ACCESS

IDS = '[identities]\na = "spiffe://t/a"\n'


@pytest.fixture
def read(tmp_path):
    def read(content):
        (path := tmp_path / "access.toml").write_bytes(content.encode() if isinstance(content, str) else content)
        return read_access_file(path)

    return read


def test_a_caller_has_its_own_rules_and_those_for_all(read):
    file = read(ACCESS)
    assert (file.enforce, file.operators, file.run_by["shelves"]) == (True, {"ops"}, "inventory")
    assert file.allowed("orders", "shelves") == {"*", "swimring.find", "city"}
    assert file.allowed("batch", "inventory") == set()


def test_an_identity_may_have_several_ids(read):
    assert read('identities.a = ["spiffe://t/a", "spiffe://u/b"]').identities == {
        "spiffe://t/a": "a",
        "spiffe://u/b": "a",
    }


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (b"", "utf-16-le"),
    ],
)
def test_the_encoding_and_the_line_ends_change_nothing(read, mark, encoding, line_end):
    assert read(mark + f"# Zoë's file{ACCESS}".replace("\n", line_end).encode(encoding)) == read(ACCESS)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "identities: not set; a table"),
        ("operator = []\n" + IDS, "top level: found 'operator'; one of the keys enforce, operators,"),
        (IDS + '[services.s]\nrun_by = "a"\nalow.a = ["x"]', "services.s: found 'alow'; one of the keys run_by, allow"),
        (IDS + "[services.s]", "services.s.run_by: not set; one of the identities: a"),
        (IDS + '[services.s]\nrun_by = "b"', "services.s.run_by: found 'b'"),
        (IDS + '[services.s]\nrun_by = ["a"]', "services.s.run_by: found ['a']"),
        (IDS + '[services.s]\nrun_by = "a"\nallow.b = ["x"]', "services.s.allow: found 'b'; one of the identities"),
        (IDS + '[services.s]\nrun_by = "a"\nallow.a = "x"', "services.s.allow.a: found 'x'; a list of texts"),
        (IDS + '[services.s]\nrun_by = "a"\nallow.a = [1]', "services.s.allow.a: found [1]"),
        (IDS + '[services.s]\nrun_by = "a"\nallow = ["a"]', "services.s.allow: found ['a']; a table"),
        (IDS + '[services.swimring]\nrun_by = "a"', "built-in commands have fixed rules"),
        ('operators = ["b"]\n' + IDS, "operators: found 'b'"),
        ('enforce = "false"\n' + IDS, "enforce: found 'false'; true or false"),
        (IDS + "enforce = false", "identities.enforce: found False"),
        (IDS + 'b = "spiffe://t/a"', "identities.b: found 'spiffe://t/a'; an id of its own: a has this one"),
        (IDS + 'b = "spiffe://t"', "a SPIFFE id with a path"),
        (IDS + 'b = "spiffe://t/b/../a"', "a SPIFFE id with a path"),
        (IDS + 'b = "https://t/b"', "a SPIFFE id with a path"),
        (IDS + "b = []", "a SPIFFE id with a path"),
        (IDS + 'Ca = "spiffe://t/b"', "identities: found 'Ca'; another name"),
        (IDS + '"../b" = "spiffe://t/b"', "identities: found '../b'"),
        (IDS + "b = spiffe", "a file in TOML: Invalid value (at line 3, column 5)"),
        ("a = " + "[" * 5000, "a file in TOML"),
        ("# Zoë\n".encode("cp1252"), "line 1"),
    ],
    ids=lambda value: str(value)[-24:],
)
def test_a_mistake_is_an_error_that_names_the_file_and_the_key(read, text, error):
    with pytest.raises(ConfigError, match=r"access\.toml") as wrong:
        read(text)
    assert error in str(wrong.value)


def test_a_large_file_is_read_whole_or_not_at_all(read):
    def padded(size):
        return ACCESS.rjust(size, "#")

    assert read(padded(2**20)) == read(ACCESS)
    with pytest.raises(ConfigError, match="at most 1 MiB"):
        read(padded(2**20 + 1))
