"""No error, traceback or dead letter shows a password."""

from __future__ import annotations

import logging

import pytest
from click.testing import CliRunner

from rayqueue.cli.main import RootGroup
from rayqueue.common.protocol.dead_letters import error_report
from rayqueue.common.util import error_text
from rayqueue.common.util.commands import advised
from rayqueue.common.util.log_text import LogFormatter
from rayqueue.errors import ConfigError, SchemaMismatch

PASSWORD = "hunter2"


@pytest.mark.parametrize(
    "template",
    [
        "uv run --index https://deploy:{}@packages.example/simple python",
        "uv run --index https://{}@packages.example/simple python",
        "uv run --index=https://deploy:a/{}@packages.example/simple python",
        "env UV_INDEX_PRIVATE_PASSWORD={} uv run",
        "env HF_TOKEN={} uv run",
        "tool --password {} run",
        "tool --db-password 'two {} words' run",
        "tool --token={} run",
        "host=db user=app password={} dbname=shop",
        "Server=db;Password={};Database=shop",
        "Server=db;Uid=app;Pwd={};",
        "Server=db;PWD={{a;{}}}",
        "Server=db;Password=two words {};Database=shop",
        "AccountName=shop;AccountKey={}==",
        "Command '['mysql', '--password', '{}']' returned 1",
        "Invalid settings: {{'password': '{}'}}",
        "postgresql://app:p@ss/{}@db/shop",
        "https://api.example/embed?api_key={}",
        "https://bucket.example/key?X-Amz-Signature={}&a=b",
        "aws_secret_access_key=ab/{}/cd",
        "secret_key={}/day=1",
        "secret_value=ab/{}/cd==",
        "password={}/b=c",
        "secret_value={}/def=x",
        "s3://bucket/password={}/x.csv",
        "Log in with user/password=app/{}.",
        "tool /password={}/b.c run",
        "https://api.example/password={}",
        "https://api.example/v1/?secret_id={}/a.b",
        "https://bucket.example/secret_level=3/part.csv?Signature=a/{}",
        "lake/secret_level=3/day=1;Password=two words {};Database=shop",
        "x" * 470 + " postgresql://app:{}" + "y" * 100 + "@db/shop",
    ],
)
def test_password_is_hidden(template: str) -> None:
    message = template.format(PASSWORD)
    try:
        raise OSError(message)
    except OSError as error:
        functions = error_text.first_line, error_text.last_line, error_text.summary, error_text.with_traceback
        texts = [function(error) for function in (*functions, error_report)]
    texts += [str(ConfigError(message)), repr(SchemaMismatch(message, field="x"))]
    assert [text for text in texts if PASSWORD in text or "***" not in text] == []


def test_log_hides_the_password_in_a_traceback() -> None:
    error = OSError(f"Failed to reach https://deploy:{PASSWORD}@packages.example")
    record = logging.makeLogRecord({"msg": "The upload failed", "exc_info": (OSError, error, None)})
    assert "https://***@packages.example" in LogFormatter().format(record)


def test_name_that_looks_like_the_start_of_a_password_leaves_the_advice_intact() -> None:
    command = advised("group delete", "password=")
    assert command in str(ConfigError(f"Group 'password=' is empty. Run {command}."))


def test_command_line_hides_the_password_in_an_unexpected_error() -> None:
    root = RootGroup()

    @root.command()
    def install() -> None:
        raise RuntimeError(f"Failed to reach https://deploy:{PASSWORD}@packages.example")

    assert "https://***@packages.example" in CliRunner().invoke(root, ["install"]).stderr


@pytest.mark.parametrize(
    "message",
    [
        "Pass token=..., or set RAYQUEUE_TOKEN. Set --token or sasl_password=... instead.",
        "Failed to read s3://bucket/user@example.com/token=1/part.csv and abfs://container@account/x.",
        "The tokenizer has eos_token=None.",
        "Cannot read lake/secret_level=3/day=1/part-0.parquet: the footer is missing.",
        "Cannot list path=secret_level=3/day=1 (secret_level=3/day=1).",
        "Cannot list 'secret_level=3/day=1' or /lake/day=1/secret_level=3.",
        "Cannot read s3://lake/signature=v2/has_password=false/2024/part-0.parquet.",
        "Cannot list 's3://lake/is_secret=true/' or lake/api_key=7/*.csv.",
    ],
)
def test_other_text_is_kept(message: str) -> None:
    assert str(ConfigError(message)) == message
