"""Text files as Windows, PowerShell and old editors save them."""

from __future__ import annotations

import base64
import codecs
import hashlib
import traceback
from pathlib import Path

import pytest

from swimring._internal.text_files import decode_text_file, expand_home, read_private_file
from swimring.errors import ConfigError

TEXT = 'name = "Zürich"\nzone = "東京"\n'

KEY = hashlib.sha256(b"a key that is not random, so that every process collects the same tests").digest()


@pytest.mark.parametrize(
    "content",
    [
        TEXT.encode(),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
    ],
)
def test_all_detectable_encodings_give_the_same_text(content: bytes) -> None:
    assert decode_text_file(content, setting="config", path="a.toml") == TEXT


def test_a_folder_whose_own_name_is_a_tilde_stays_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ada")
    assert expand_home("~/state", setting="state") == Path("/home/ada/state")
    Path("~/state").mkdir(parents=True)
    assert expand_home("~/state", setting="state") == Path("~/state")


@pytest.mark.parametrize("content", [b"", codecs.BOM_UTF8, codecs.BOM_UTF16_LE])
def test_an_empty_file_is_an_empty_text(content: bytes) -> None:
    assert decode_text_file(content, setting="config", path="a.toml") == ""


def test_a_legacy_code_page_is_named_with_the_line_and_without_the_content() -> None:
    with pytest.raises(ConfigError) as caught:
        decode_text_file('port = 1\nname = "Zürich"\n'.encode("cp1252"), setting="config", path="a.toml")
    assert str(caught.value) == (
        "config: found 'a.toml, line 2'; text in UTF-8; it seems to be saved in a legacy code page: "
        "save the file again as UTF-8"
    )
    assert caught.value.__cause__ is None


@pytest.mark.parametrize(
    "secret",
    [
        KEY.hex(),
        KEY[:16].hex(),
        base64.b64encode(KEY).decode(),
        "Zm9vYmFy1Zm9vYmFyZm9vYmFyZm9v",
        f"# ours\n{KEY.hex()}\n",
        "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIA==\n",
        "x" * 300 + "\0",
    ],
)
def test_a_secret_in_the_place_of_its_path_is_not_shown(secret: str) -> None:
    with pytest.raises(ConfigError, match="the path of a file that can be read") as caught:
        read_private_file(secret, setting="secret_file")
    shown = "".join(traceback.format_exception(caught.value)) + repr(caught.value)
    assert "x" in secret or not any(line in shown for line in secret.splitlines())


def test_the_path_of_a_missing_file_is_shown(tmp_path: Path) -> None:
    for path in ("ring.secret", "nowhere/Secret-of-Cluster-2026.txt", str(tmp_path / "Abc012345678901234567890")):
        with pytest.raises(ConfigError, match="no such file") as caught:
            read_private_file(path, setting="secret_file")
        assert path in str(caught.value)


def test_an_error_about_any_setting_hides_a_key() -> None:
    key = KEY.hex()
    for error in (
        ConfigError("name", key, f"a name, not {key}"),
        ConfigError("join", [f"{key}:1"], "HOST:PORT"),
        ConfigError("listen", base64.b64encode(bytes.fromhex(key)).decode(), "HOST:PORT"),
    ):
        assert "(a key)" in str(error)
        assert key not in str(error)
    assert key not in repr(ConfigError("name", key, "a name"))


def test_a_path_in_a_file_or_variable_may_begin_with_the_home_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert expand_home("~/state", setting="state") == tmp_path / "state"
    with pytest.raises(ConfigError, match="state: found '~a-user-that-does-not-exist/x'; a path without ~"):
        expand_home("~a-user-that-does-not-exist/x", setting="state")
