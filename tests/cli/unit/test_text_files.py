"""A file of settings gives the same text, however an editor has saved it."""

import io

import pytest
from click.testing import CliRunner

from rayqueue.cli import ingest
from rayqueue.common.util.text_files import decode_text, read_first_line
from rayqueue.errors import ConfigError

# In UTF-16, one byte of "Ċ" is that of a line break.
TEXT = "sasl.password=Ċé\nbootstrap.servers=a:1\n"
MARKED = [
    f"\ufeff{TEXT}".replace("\n", "\r\n").encode(name) for name in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le")
]
SAVED = pytest.mark.parametrize("content", [TEXT.encode(), *MARKED], ids=["clean", "UTF-8", "LE", "BE", "UTF-32"])


@SAVED
def test_text_is_that_of_the_clean_file(content):
    assert decode_text(content, "file") == TEXT
    assert read_first_line(io.BytesIO(content), "file") == TEXT.splitlines()[0]


@SAVED
def test_kafka_settings_are_those_of_the_clean_file(content, monkeypatch, tmp_path):
    (tmp_path / "file").write_bytes(content)
    configs = []
    monkeypatch.setattr(ingest, "_deploy", lambda *_, kafka_config, **__: configs.append(kafka_config))
    CliRunner().invoke(ingest.kafka, ["a", "b", "--kafka-config", str(tmp_path / "file")])
    assert configs == [{"sasl.password": "Ċé", "bootstrap.servers": "a:1"}]


@pytest.mark.parametrize(
    "content", [b"secret\xe9\n", "secret".encode("utf-16-le"), "secret".encode("utf-16")[:-1]], ids=str
)
def test_error_has_the_name_and_no_content(content):
    for read in (decode_text, lambda content, name: read_first_line(io.BytesIO(content), name)):
        with pytest.raises(ConfigError, match=r"a\.properties") as raised:
            read(content, "a.properties")
        assert "secret" not in str(raised.value)
