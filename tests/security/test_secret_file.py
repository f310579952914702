from __future__ import annotations

import base64
import contextlib
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.errors import ConfigError
from swimring.security import read_secret_file, secret_keys
from swimring.security.secret_file import parse_secret

if TYPE_CHECKING:
    from pathlib import Path

A, B = bytes(range(32)), bytes([0xFB]) * 32


def write(path: Path, text: str, *, mode: int = 0o600) -> Path:
    path.write_text(text)
    path.chmod(mode)
    return path


def test_keys_are_hex_or_base64_one_a_line_and_the_first_is_first() -> None:
    text = f"# ours\n{A.hex()}\n\n  {base64.b64encode(B).decode()}  # the old one\n"
    assert parse_secret(text) == (A, B)
    assert parse_secret(base64.urlsafe_b64encode(B).decode()) == (B,)


@pytest.mark.parametrize("text", ["", "\n# nothing\n", "short", A.hex()[:-2], A.hex() + "00", "x" * 64, "é" * 44])
def test_a_malformed_secret_is_refused_and_not_quoted(text: str) -> None:
    with pytest.raises(ConfigError, match="openssl rand -hex 32") as caught:
        parse_secret(text)
    assert not text.strip() or text not in str(caught.value)


@pytest.mark.slow
@given(st.text(max_size=200))
def test_random_text_is_keys_or_a_config_error(text: str) -> None:
    with contextlib.suppress(ConfigError):
        assert parse_secret(text)


def test_a_file_is_read(tmp_path: Path) -> None:
    assert read_secret_file(write(tmp_path / "secret", A.hex() + "\n")) == (A,)


@pytest.mark.parametrize("mode", [0o400, 0o440, 0o640, 0o660, 0o444, 0o644])
def test_a_mounted_secret_is_read_and_a_warning_says_if_all_users_can_read_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int
) -> None:
    path = write(tmp_path / "secret", A.hex(), mode=mode)
    assert read_secret_file(path) == (A,)
    assert ("chmod o-r" in caplog.text) == bool(mode & 0o004)


def test_a_file_that_all_users_may_change_is_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "secret", A.hex(), mode=0o602)
    with pytest.raises(ConfigError, match=f"mode 0602.*chmod 600 {path}"):
        read_secret_file(path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_a_file_of_a_windows_editor_is_read(tmp_path: Path, encoding: str) -> None:
    path = write(tmp_path / "secret", "")
    path.write_bytes(f"# ours\r\n{A.hex()}\r\n{B.hex()}\r\n".encode(encoding))
    assert read_secret_file(path) == (A, B)


def test_text_with_a_byte_order_mark_is_read() -> None:
    assert parse_secret(f"\ufeff{A.hex()}\r\n") == (A,)


def test_a_missing_file_is_a_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"secret_file.*no such file"):
        read_secret_file(tmp_path / "nowhere")


def test_a_file_of_bytes_is_a_config_error(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(b"key\n\xff\xff")
    path.chmod(0o600)
    with pytest.raises(ConfigError, match="line 2"):
        read_secret_file(path)


@pytest.mark.parametrize("keys", [[A.hex(), B.hex()], [A, B.hex()], ["x" * 32]])
def test_text_in_a_list_of_keys_is_refused_with_the_remedy_and_not_quoted(keys) -> None:
    with pytest.raises(ConfigError, match=r"bytes\.fromhex") as raised:
        secret_keys(iter(keys))
    assert keys[-1] not in str(raised.value)
