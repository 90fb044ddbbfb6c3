"""A file as people save it gives the rows of the clean file, or an error that names the option that decides."""

from __future__ import annotations

import csv
import io
import json
import re
from datetime import UTC, date, datetime, time
from decimal import Decimal
from unittest import mock

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import RenameField, SchemaUpdate
from rayqueue.pipelines.sources.formats import (
    AmbiguousFile,
    SchemaInference,
    UnfitRows,
    UnknownFields,
    UnreadableFile,
    csv_dialect,
    json_limits,
)
from tests.pipelines.sources.unit.readers import (
    UNFIT,
    inferred,
    parquet_bytes,
    propose,
    raw_records,
    read_rows,
    reader_for,
)
from tests.support.schemas import typed_definition, typed_schema

COLUMNS = {"id": pa.int64(), "city": pa.string(), "km": pa.float64()}
ROWS = [{"id": 1, "city": "Oslo, NO", "km": 1.5}, {"id": 2, "city": "Rome", "km": 2.25}]
BODY = '1,"Oslo, NO",1.5\n2,Rome,2.25\n'
CLEAN = f"id,city,km\n{BODY}"
SEMICOLONS = "id;city;km\n1;Oslo, NO;1.5\n2;Rome;2.25\n"
DECIMAL_COMMAS = SEMICOLONS.replace(".", ",")

# These forms need neither a topic nor an option.
FORMS = {
    "semicolons": SEMICOLONS,
    "tabs": SEMICOLONS.replace(";", "\t"),
    "bars": SEMICOLONS.replace(";", "|"),
    "delimiter line": f"sep=;\r\n{SEMICOLONS}",
    "title": f"Rides in January\n\n{CLEAN}",
    "title with a comma": f"Rides, January\n{SEMICOLONS}",
    "title of a spreadsheet": f"Rides,,\n,,\n{CLEAN}",
    "details of the export": f"# Exported: 2026-01-31\n# Source: fleet\n{CLEAN}",
    "names of groups": f"Trip,,\n{CLEAN}",
    "empty rows": f',,\nid,city,km\n\n   \n,,\n{BODY},,\n"","",""\n, ,\n\n',
    "empty columns": 'id,,city,km,,\n1,,"Oslo, NO",1.5,,\n2,,Rome,2.25, ,\n',
    "spaces after the delimiter": 'id, city, km\n1, "Oslo, NO", 1.5\n2,  Rome,2.25\n',
    "spaces after the names": f"id ,city ,km \n{BODY}",
    "joined files with marks": '\ufeffid,city,km\n1,"Oslo, NO",1.5\n\ufeffid,city,km\n2,Rome,2.25\n',
    "joined files": 'id,city,km\n1,"Oslo, NO",1.5\nid,city,km\n2,Rome,2.25\n',
}
# These forms need the topic.
FORMS_FOR_A_TOPIC = {
    "capitals": f"ID,City,KM\n{BODY}",
    "decimal commas": DECIMAL_COMMAS,
    "quoted decimal commas": 'id,city,km\n1,"Oslo, NO","1,5"\n2,Rome,"2,25"\n',
    "title that names a column": f"km\n{CLEAN}",
}


@pytest.mark.parametrize("form", FORMS | FORMS_FOR_A_TOPIC)
def test_csv_gives_the_rows_of_the_clean_file(form):
    data = (FORMS | FORMS_FOR_A_TOPIC)[form].encode()
    assert read_rows(reader_for("a.csv", data), COLUMNS) == ROWS
    assert read_rows(reader_for("a.tsv", data, columns=list(COLUMNS)), COLUMNS) == ROWS


@pytest.mark.parametrize("form", FORMS)
def test_csv_gives_the_schema_of_the_clean_file(form):
    assert propose(reader_for("a.csv", FORMS[form].encode())) == pa.schema(COLUMNS)


TEXT_COLUMNS = {"name": pa.string(), "city": pa.string()}


@pytest.mark.parametrize(
    ("text", "columns", "line", "options", "rows"),
    [
        (BODY, None, 1, {"column_names": list(COLUMNS)}, 2),
        (BODY, COLUMNS, 1, {"column_names": list(COLUMNS)}, 2),
        ("Ada,Oslo\nBob,Rome\n", TEXT_COLUMNS, 1, {"column_names": list(TEXT_COLUMNS)}, 2),
        ("Ada,Oslo\nBob,Oslo\n", None, 1, {"column_names": list(TEXT_COLUMNS)}, 2),
        ("ada@example.com;Oslo\nbob@example.com;Rome\n", None, 1, {"column_names": list(TEXT_COLUMNS)}, 2),
        ("country,2025,2026\nPeru,1,2\n", None, 1, {"skip_rows": 0}, 1),
        (f"{BODY}id,city,km\n", COLUMNS, 3, {"column_names": list(COLUMNS)}, 2),  # A sorted file.
        (f"7,,\n{CLEAN}", COLUMNS, 2, {"skip_rows": 1}, 2),
        ("Visitors\nname,city\nAda,Oslo\nBob,Rome\n", None, 2, {"skip_rows": 1}, 2),
        ("genres\nAction|Comedy\nDrama|2001\nWar|1917\n", None, 2, {"skip_rows": 0}, 3),
        (f"1,Oslo\n{CLEAN}", COLUMNS, 2, {"skip_rows": 1}, 2),
        ("tags\na;b\nc;d\n", None, 2, {"skip_rows": 0}, 2),
        (DECIMAL_COMMAS, None, 2, {"decimal_point": ","}, 2),
        ("name;km\nAda;1.500\nBob;7\n", None, 2, {"thousands_separator": "."}, 2),
        ("id;km\n1.000;7\n", COLUMNS, 2, {"decimal_point": "."}, 1),
        ('a,b\n"1.234,50",1.500\n', None, 2, {"thousands_separator": "."}, 1),
        ("name,city\nAda,Oslo,\nBob,Rome,\n", None, 2, {"column_names": [*TEXT_COLUMNS, ""], "skip_rows": 1}, 2),
        ("a;b\n1\n2\n3\n", None, 1, {"delimiter": ","}, 3),
        ("a,b\n1\n2\n3,4\n", None, 1, {"delimiter": "|"}, 3),
        ("a,b\nZ\xfcrich,1\n", None, 1, {"encoding": "latin-1"}, 1),
    ],
)
def test_ambiguous_csv_names_its_line_and_the_option_that_decides(text, columns, line, options, rows):
    def read(**options):
        schema = columns or propose(reader_for("a.csv", text.encode("latin-1"), **options))
        return read_rows(reader_for("a.csv", text.encode("latin-1"), **options), schema)

    with pytest.raises(AmbiguousFile, match=rf"line {line}\b.*{next(iter(options))}"):
        read()
    decided = read(**options)
    assert len(decided) == rows
    assert UNFIT not in decided


def test_few_delimiters_in_a_single_column_are_text():
    data = b"note\nfine\nlate\nok\ngood\nfast; cheap\n"
    assert propose(reader_for("a.csv", data)) == pa.schema({"note": pa.string()})
    assert len(raw_records(reader_for("a.csv", data))) == 5


@pytest.mark.parametrize(
    "text",
    [
        "word,count\nthe,5\nword,3\nword,2\n",
        "name,type\nid,int\nname,text\n",
        "agent\nMozilla (X11; Linux)\nMozilla (Windows; x64)\nMozilla (iPhone; iOS)\n",
    ],
)
def test_clean_file_is_not_ambiguous(text):
    header, *rows = text.splitlines()
    reader = reader_for("a.csv", text.encode())
    assert (propose(reader).names, len(raw_records(reader))) == (header.split(","), len(rows))


def test_header_is_not_taken_for_a_title_above_wider_rows():
    with pytest.raises(AmbiguousFile):
        propose(reader_for("a.csv", b"name,km\nBob,NA,\nAda,1,\nCy,2,\n"))


@pytest.mark.parametrize(("text", "separator"), [("1.234,5", "."), ("1\N{NARROW NO-BREAK SPACE}234,5", " ")])
def test_separators_apply_to_a_new_topic(text, separator):
    reader = reader_for("a.csv", f"n;km\n1;{text}\n".encode(), decimal_point=",", thousands_separator=separator)
    assert read_rows(reader, inferred(propose(reader))) == [{"n": 1, "km": 1234.5}]


def test_one_decimal_comma_does_not_turn_thousands_into_fractions():
    data = b'n,km\n1,"2,50"\n2,"1,234"\n"12,000",3\n'
    columns = {"n": pa.int64(), "km": pa.float64()}
    assert read_rows(reader_for("a.csv", data), columns) == [{"n": 1, "km": 2.5}, UNFIT, UNFIT]
    decided = read_rows(reader_for("a.csv", data, thousands_separator=","), columns)
    assert decided == [UNFIT, {"n": 2, "km": 1234.0}, {"n": 12000, "km": 3.0}]


def test_value_in_a_column_without_a_name_fails_its_row():
    data = b"id,city,km,\n1,Oslo,1.5,check this\n2,Rome,2.25,\n"
    assert read_rows(reader_for("a.csv", data), COLUMNS) == [UNFIT, ROWS[1]]
    assert read_rows(reader_for("a.csv", data, columns=["id"]), {"id": pa.int8()}) == [{"id": 1}, {"id": 2}]


def test_index_of_pandas_is_a_column_of_a_new_topic():
    data = b",km\n0,1.5\n"
    assert read_rows(reader_for("a.csv", data), propose(reader_for("a.csv", data))) == [{"": 0, "km": 1.5}]


def test_topic_with_a_padded_name_keeps_the_spaces_of_its_values():
    assert read_rows(reader_for("a.csv", b"a, b\n1, x\n"), {"a": pa.int8(), " b": pa.string()}) == [
        {"a": 1, " b": " x"}
    ]


def test_thousands_are_not_taken_for_a_fraction_in_a_file_with_decimal_commas():
    data = b"n;km\n1.000;2,5\n7;1.234\n8;1.234,5\n"
    columns = {"n": pa.int64(), "km": pa.float64()}
    assert read_rows(reader_for("a.csv", data), columns) == [UNFIT, UNFIT, {"n": 8, "km": 1234.5}]
    decided = read_rows(reader_for("a.csv", data, decimal_point=",", thousands_separator="."), columns)
    assert decided == [{"n": 1000, "km": 2.5}, {"n": 7, "km": 1234.0}, {"n": 8, "km": 1234.5}]


_CELLS = st.text(alphabet='ab ,;\t|"\n', min_size=1, max_size=5).filter(lambda text: text.strip() == text)


@given(
    cities=st.lists(_CELLS, min_size=1, max_size=5),
    delimiter=st.sampled_from(",;\t|"),
    title=st.sampled_from([[], [["Rides"], []], [["Rides", "", ""], []]]),
    quoting=st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    has_topic=st.booleans(),
)
def test_every_layout_of_a_writer_is_read_exactly(cities, delimiter, title, quoting, has_topic):
    rows = [{"id": number, "city": city, "km": number + 0.5} for number, city in enumerate(cities)]
    text = io.StringIO()
    writer = csv.writer(text, delimiter=delimiter, quoting=quoting)
    writer.writerows([*title, list(COLUMNS), *(row.values() for row in rows), ["", "", ""]])
    data = text.getvalue().encode()
    schema = COLUMNS if has_topic else propose(reader_for("a.csv", data))
    assert read_rows(reader_for("a.csv", data, newlines_in_values=True), schema) == rows


@given(
    lines=st.lists(st.text("ab, \\\ufeff", max_size=5), min_size=1, max_size=4),
    width=st.integers(1, 2),
    options=st.sampled_from([{}, {"null_values": ["a"]}, {"escape_char": "\\"}, {"quote_char": "b"}]),
)
def test_small_and_large_chunks_are_divided_alike(lines, width, options):
    columns = dict.fromkeys("xy"[:width], pa.string())
    data = "".join(f"{line}\n" for line in [",".join(columns), *lines]).encode()

    def read():
        try:
            return read_rows(reader_for("a.csv", data, **options), columns)
        except UnreadableFile as error:
            return type(error)

    with mock.patch.object(csv_dialect, "_MAX_SPLIT_BYTES", 0):
        expected = read()
    assert read() == expected


# Names

OTHER_NAMES = {
    "a.csv": b"ID, Km ,x\n1,1.5,\n",
    "a.jsonl": b'{"ID": 1, "Km ": 1.5, "x": null}\n',
    "a.parquet": parquet_bytes({"ID": [1], "Km ": [1.5], "x": [None]}),
    "Km=1.5/a.csv": b"id\n1\n",
}


@pytest.mark.parametrize("columns", [None, ["id", "km"], ["Id", "KM"]], ids=["all", "selected", "selected capitals"])
@pytest.mark.parametrize("path", OTHER_NAMES)
def test_names_match_without_case_and_spaces(path, columns):
    rows = read_rows(reader_for(path, OTHER_NAMES[path], columns=columns), {"id": pa.int8(), "km": pa.float64()})
    assert rows == [{"id": 1, "km": 1.5}]


@pytest.mark.parametrize(
    ("path", "data", "columns"),
    [
        ("a.csv", b"n,e,E\n1,2,3\n", ["n", "e"]),
        ("a.csv", b"n,KM,Km\n1,2,3\n", ["n", "km"]),
        ("a.jsonl", b'{"e": 1, "E": 2}', ["e"]),
        ("a.jsonl", b'{"Km": 1}', ["km", "KM"]),
        ("day=1/a.csv", b"n,Day\n1,2\n", ["n", "day"]),
    ],
)
def test_name_with_two_meanings_is_unknown(path, data, columns):
    with pytest.raises(UnknownFields):
        read_rows(reader_for(path, data), dict.fromkeys(columns, pa.int8()))


def test_repeated_name_is_unfit_in_any_spelling():
    assert read_rows(reader_for("a.jsonl", b'{"n": 0}\n{"N": 1, "N": 2}'), {"n": pa.int8(), "N": pa.int8()})[1] == UNFIT
    assert read_rows(reader_for("a.jsonl", b'{"N": 0}\n{"N": 1, "N": 2}'), {"n": pa.int8()}) == [{"n": 0}, UNFIT]


def test_new_topic_has_one_column_for_all_spellings():
    readers = [reader_for("a.csv", b"km\n1\n"), reader_for("b.csv", b"KM\n1.5\n"), reader_for("c.jsonl", b'{"Km": 2}')]
    assert propose(*readers) == pa.schema({"km": pa.float64()})


@pytest.mark.parametrize(
    ("path", "data"),
    [("a.csv", b"id,distance\n1,2\n"), ("a.jsonl", b'{"id": 1}'), ("a.parquet", parquet_bytes({"id": [1]}))],
    ids=["csv", "jsonl", "parquet"],
)
def test_file_without_a_selected_column_is_ambiguous(path, data):
    columns = {"id": pa.int8(), "km": pa.int8()}
    with pytest.raises(AmbiguousFile, match=r"'km'.*include_missing_columns"):
        read_rows(reader_for(path, data, columns=list(columns)), columns)
    allowing = reader_for(path, data, columns=list(columns), include_missing_columns=True)
    assert read_rows(allowing, columns) == [{"id": 1, "km": None}]


def test_selected_field_can_be_in_any_row_of_json():
    lines = [json.dumps({"id": number, "pad": "x" * 600_000}) for number in range(3)] + ['{"km": 1}']
    reader = reader_for("a.jsonl", "\n".join(lines).encode(), columns=["id", "km"])
    assert [row["id"] for row in read_rows(reader, {"id": pa.int8(), "km": pa.int8()})] == [0, 1, 2, None]


def test_one_name_of_a_renamed_column_is_enough():
    schema = LogSchema(typed_definition({"old": pa.int8()}).with_update(SchemaUpdate((RenameField(1, "new"),), "", 0)))
    assert read_rows(reader_for("a.csv", b"old\n1\n", columns=["old", "new"]), schema) == [{"new": 1}]


# Spellings

DAY = date(2026, 3, 5)
EVENING = datetime(2026, 3, 5, 20, 15, tzinfo=UTC)
SPELLINGS = [
    (pa.date32(), DAY, ["2026/03/05", "2026.3.5", "5 Mar 2026", "05-MAR-2026", "March 5, 2026", "2026-03-05 00:00:00"]),
    (
        pa.date32(),
        UNFIT,
        ["05/03/2026", "25/03/2026", "5 Mar 26", "2026/02/30", "2026/03-05", "2026/03/05 00:01", "46086"],
    ),
    (
        pa.timestamp("us", "UTC"),
        EVENING,
        [
            "2026-03-05 20:15:00 UTC",
            "2026-03-05 20:15:00+00",
            "2026/03/05 21:15 +0100",
            "Thu, 05 Mar 2026 20:15:00 GMT",
            "Mar 5, 2026 8:15:00 PM",
            "05/Mar/2026:15:15:00 -0500",
        ],
    ),
    (pa.timestamp("us", "UTC"), UNFIT, ["2026-03-05 14:15 CST", "2026-03-05 20:15 PM", "2026-03-05 21:15 GMT+1"]),
    (pa.time32("s"), time(0, 15), ["0:15", "12:15 AM", "12:15:00am"]),
    (pa.bool_(), True, ["t", "Yes", "y", "ON", "tRUE"]),
    (pa.bool_(), False, ["f", "no", "N", "off"]),
    (pa.int64(), -1234567, ["-1,234,567", "-1 234 567", "-1'234'567", "\N{MINUS SIGN}1234567", "-1,234,567.00"]),
    (pa.int64(), UNFIT, ["1,234", "12,34,567", "1 23", "(5)", "5-", "5%", "1e3"]),
    (pa.float64(), 1234.5, ["1,234.5", "1\N{NO-BREAK SPACE}234.5", "\N{NO-BREAK SPACE}1234.5"]),
    (pa.decimal128(6, 2), Decimal("1234.50"), ["1,234.50"]),
]


@pytest.mark.parametrize(("kind", "value", "texts"), SPELLINGS, ids=[texts[0] for _, _, texts in SPELLINGS])
def test_declared_column_accepts_the_spellings_that_have_one_meaning(kind, value, texts):
    data = "a\n" + "".join(f'"{text}"\n' for text in texts)
    expected = [value if value is UNFIT else {"a": value}] * len(texts)
    assert read_rows(reader_for("a.csv", data.encode(), decimal_point="."), {"a": kind}) == expected
    if pa.types.is_temporal(kind):
        lines = "".join(json.dumps({"a": text}) + "\n" for text in texts)
        assert read_rows(reader_for("a.jsonl", lines.encode()), {"a": kind}) == expected


@given(
    moment=st.datetimes(datetime(1000, 1, 1)).map(lambda moment: moment.replace(microsecond=0, fold=0)),
    day=st.sampled_from(["%Y/%m/%d", "%d %b %Y", "%B %d, %Y", "%a, %d-%b-%Y"]),
    clock=st.sampled_from(["%H:%M:%S", "%I:%M:%S %p"]),
)
def test_spelled_time_keeps_its_value(moment, day, clock):
    data = f'a\n"{moment.strftime(f"{day} {clock}")}"\n'.encode()
    assert read_rows(reader_for("a.csv", data), {"a": pa.timestamp("s")}) == [{"a": moment}]


@pytest.mark.parametrize(("text", "hour"), [("03/04/2026", 0), ("3.4.26 08:00", 8), ("03-04-2026 8:00:00", 8)])
@pytest.mark.parametrize(("path", "form"), [("a.csv", "a\n%s\n"), ("a.jsonl", '{"a": "%s"}')], ids=["csv", "jsonl"])
def test_error_for_an_ambiguous_date_has_the_option_for_each_order(path, form, text, hour):
    columns = {"a": pa.timestamp("s")}
    reader = reader_for(path, (form % text).encode())
    with pytest.raises(UnfitRows) as raised:
        reader.parse(next(reader.chunks()), typed_schema(columns))
    choices = [json.loads(choice) for choice in re.findall(r'\["%.*?"\]', str(raised.value))]
    rows = [read_rows(reader_for(path, (form % text).encode(), timestamp_parsers=one), columns) for one in choices]
    assert rows == [[{"a": datetime(2026, 4, 3, hour)}], [{"a": datetime(2026, 3, 4, hour)}]]


@pytest.mark.parametrize(("start", "cause"), [("// Rides", "comment"), ("```json", "fence")])
def test_text_above_a_document_fails_the_file_and_not_each_line(start, cause):
    with pytest.raises(UnreadableFile, match=cause):
        raw_records(reader_for("a.json", f"{start}\n{json.dumps(ROWS, indent=2)}\n".encode()))


def test_inferred_column_and_own_booleans_accept_no_other_spelling():
    schema = inferred(propose(reader_for("a.csv", b"a,b\n1.5,true\n")))
    assert read_rows(reader_for("a.csv", b'a,b\n"1,234.5",true\n1.5,yes\n'), schema) == [UNFIT, UNFIT]
    own = reader_for("a.csv", b"a\nja\ny\n", true_values=["ja"], false_values=["nein"])
    assert read_rows(own, {"a": pa.bool_()}) == [{"a": True}, UNFIT]


# A new topic


def notes_for(path, text):
    reader = reader_for(path, text.encode())
    inference = SchemaInference()
    reader.sample(next(reader.chunks()), inference)
    inference.choose_schema()
    return inference.notes


@pytest.mark.parametrize(
    ("values", "odd_value"),
    [
        (["1.5", "2", "#DIV/0!", "3"], "#DIV/0!"),
        (["km", "2", "3"], "km"),
        (["1", "2", "about 3"], "about 3"),
        (["25.03.2026", "26.03.2026"], "25.03.2026"),
        (["t", "f"], "t"),
        (["007", "042"], None),
        (["Oslo", "Rome", "7"], None),
    ],
)
def test_column_that_has_become_text_is_reported_with_its_odd_value(values, odd_value):
    notes = notes_for("a.csv", "n,odd\n" + "".join(f"1,{value}\n" for value in values))
    assert [note.startswith("odd ") and repr(odd_value) in note for note in notes] == [True] * (odd_value is not None)


def test_field_with_an_odd_value_is_reported():
    (note,) = notes_for("a.jsonl", '{"km": 1, "tip": null}\n{"km": "n/a"}\n')
    assert note.startswith("km is json")


def test_json_whose_rows_are_mostly_invalid_gives_no_schema():
    with pytest.raises(UnreadableFile, match="Row 1"):
        propose(reader_for("a.jsonl", b'x\ny\n{"a": 1}\n'))


# Limits


def nested(depth):
    return b'{"a": %b"[[,"%b}' % (b"[" * (depth - 1), b"]" * (depth - 1))


def test_json_beyond_the_limits_is_unfit_and_is_not_sampled(monkeypatch):
    monkeypatch.setattr(json_limits, "MAX_JSON_VALUES", 1000)
    deepest = json_limits.MAX_JSON_DEPTH
    within = [nested(deepest), b'{"a": [%b0]}' % (b"0," * 998), b'{"a": "%b"}' % (b'[,\\"' * 1000)]
    beyond = [nested(deepest + 1), b'{"a": [%b0]}' % (b"0," * 999), b'{"a": [%b""]}' % (b'"",' * 2000)]
    rows = read_rows(reader_for("a.jsonl", b"\n".join(within + beyond)), {"a": pa.json_()})
    assert [row == UNFIT for row in rows] == [False] * 3 + [True] * 3
    for text in beyond:
        with pytest.raises(UnreadableFile, match="limit"):
            propose(reader_for("a.jsonl", text))
        cell = b'a\n"%b"\n' % text.replace(b'"', b'""')
        assert read_rows(reader_for("a.csv", cell), {"a": pa.json_()}) == [UNFIT]
