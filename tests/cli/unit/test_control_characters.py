"""Another client's text cannot control a terminal or forge a line of a log."""

import json
import logging
import random
import re
import unicodedata
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

import rayqueue
from rayqueue.cli import output
from rayqueue.cli.formatting import Template, json_formatter
from rayqueue.cli.main import RootGroup
from rayqueue.cli.options import confirm
from rayqueue.client.record_text.printed_records import Record
from rayqueue.common.util.log_text import LogFormatter
from rayqueue.errors import RayQueueError

HOSTILE = "a\x1b]0;title\x07\r\x7f\x9b2J\u202eb"
ESCAPED = r"a\x1b]0;title\x07\r\x7f\x9b2J\u202eb"
ALPHABET = [*map(chr, [*range(0xA1), *range(0x2028, 0x202F), *range(0x2066, 0x206A)]), *'é😀\u200d\\"']


def controls(text):
    bidirectional = ("LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI")
    found = {one for one in text if unicodedata.category(one) in ("Cc", "Zl", "Zp")}
    return (found | {one for one in text if unicodedata.bidirectional(one) in bidirectional}) - {"\n", "\t"}


def test_random_records_are_inert_on_a_terminal_and_exact_elsewhere():
    rng = random.Random(1)
    template = Template("%k%v%h")
    for _ in range(500):
        text = "".join(rng.choices(ALPHABET, k=8))
        data = rng.choice([text.encode(), rng.randbytes(8)])
        raw = Record("t", 0, 0, 0, data, data, [(text, data)])
        typed = Record("t", 0, 0, 0, text, {text: [text]}, None)
        assert template.formatter(is_terminal=False)(raw) == data * 2 + text.encode() + b"=" + data
        for record in (raw, typed):
            line = json_formatter(is_terminal=True)(record)
            assert not controls((line + template.formatter(is_terminal=True)(record)).decode())
            assert json.loads(line) == json.loads(json_formatter(is_terminal=False)(record))
        assert json.loads(Template("%v").formatter(is_terminal=True)(typed)) == typed.value


def test_terminal_gets_ordinary_text_and_the_templates_own_sequences():
    value = "Émile\t👩\u200d💻\n日本語\xa0".encode()
    format_record = Template(r"\x1b[1m%k%v").formatter(is_terminal=True)
    assert format_record(Record("t", 0, 0, 0, None, value, None)) == b"\x1b[1m" + value


def fail(error):
    raise error


@pytest.mark.parametrize(
    "show",
    [
        output.write,
        output.info,
        confirm,
        lambda text: output.write(click.style("ok  ", fg="green") + text),
        lambda text: fail(click.UsageError(text)),
        lambda text: fail(click.ClickException(text)),
        lambda text: fail(RayQueueError(text)),
    ],
)
def test_commands_escape_results_messages_questions_and_errors(show):
    root = RootGroup(commands=[click.Command("show", callback=lambda: show(HOSTILE))])
    assert ESCAPED in CliRunner().invoke(root, ["show"], input="y\n", color=True).output


def test_document_is_exact_in_a_pipe(capsys):
    output.write_document(HOSTILE)
    assert capsys.readouterr().out == HOSTILE + "\n"


def test_error_is_escaped_for_a_traceback():
    assert str(RayQueueError(f"{HOSTILE}\nnext")) == f"{ESCAPED}\nnext"


def assert_is_one_entry(text):
    assert text.count(ESCAPED) == 2 and not controls(text)
    assert all(line.startswith(" ") for line in text.split("\n") if "forged" in line)


def log_hostile_text(name):
    text = f"{HOSTILE}\nforged"
    logging.getLogger(name).error("Failed: %s", text, exc_info=ValueError(text))


def test_log_file_has_one_entry_for_a_record(caplog):
    log_hostile_text("library")
    assert_is_one_entry(LogFormatter().format(caplog.records[0]))


def test_every_logger_of_the_clients_escapes_for_the_programs_handlers(caplog):
    root = Path(rayqueue.__file__).parent
    names = set()
    for path in root.rglob("*.py"):
        parts = path.relative_to(root).with_suffix("").parts
        if parts[0] not in ("server", "console", "testing", "actors"):  # Their processes use `LogFormatter`.
            found = re.findall(r'^log\w* = logging.getLogger\((?:"(.+)"|__name__)\)', path.read_text(), re.MULTILINE)
            names.update(name or ".".join(["rayqueue", *parts]) for name in found)
    assert "rayqueue.consumer" in names
    for name in names:
        caplog.clear()
        log_hostile_text(name)
        assert_is_one_entry(logging.Formatter().format(caplog.records[0]))
