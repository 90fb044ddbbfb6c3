"""The spellings of numbers, booleans and times that have only one meaning, and their standard forms.

    1,234.5   1 234.5   1'234.5                   ->  1234.5
    t   Yes   ON                                  ->  true
    2026/03/25   25-Mar-2026   March 25, 2026     ->  2026-03-25
    Wed, 25 Mar 2026 8:15:00 PM GMT               ->  2026-03-25T20:15:00Z

Any other text stays as it is, and its conversion then fails. `1,234` can have a decimal comma, and `03/04/2026` can be
in March or in April. `25/03/2026` stays too, because its file would work only in the second half of a month.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime

import pyarrow as pa
import pyarrow.compute as pc

TRUE_WORDS = ("true", "t", "yes", "y", "on")
FALSE_WORDS = ("false", "f", "no", "n", "off")
# The separators of thousands that no country uses as a decimal point.
_SPACE_OR_APOSTROPHE = "[ \N{NO-BREAK SPACE}\N{NARROW NO-BREAK SPACE}\N{THIN SPACE}'\N{RIGHT SINGLE QUOTATION MARK}]"
_MINUS = "\N{MINUS SIGN}"

_MONTH_NAMES = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_MONTHS = {"sept": 9} | {text: number for number, name in enumerate(_MONTH_NAMES, 1) for text in (name, name[:3])}
_WEEKDAY = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
_MONTH = rf"(?P<month>{'|'.join(_MONTHS)})\.?"
_DATES = (
    r"(?P<year>\d{4})([-/.])(?P<month>\d\d?)\2(?P<day>\d\d?)",
    rf"{_WEEKDAY}(?P<day>\d\d?)[-/ ]?{_MONTH}[-/ ]?(?P<year>\d{{4}})",
    rf"{_WEEKDAY}{_MONTH} (?P<day>\d\d?),? (?P<year>\d{{4}})",
)
_CLOCK = r"(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:\.\d+)?)?)(?:[ \u202f]?(?P<half>[ap])m)?"
# The other names of zones are ambiguous. CST is in China, in Cuba and in the United States.
_ZONE = r" ?(?P<utc>z|utc|gmt)?(?P<offset>[-+]\d\d(?::?\d\d)?)?"
_FLAGS = re.ASCII | re.IGNORECASE
_TIMESTAMPS = [re.compile(rf"{date}(?:(?:[t:]|,? ){_CLOCK}{_ZONE})?", _FLAGS) for date in _DATES]
_TIME_OF_DAY = re.compile(_CLOCK, _FLAGS)
_DAY_OR_MONTH_FIRST = re.compile(
    r"\b\d\d?(?P<mark>[-/.])\d\d?(?P=mark)(?P<year>\d{4}|\d\d)\b(?P<clock> \d\d?(?::\d\d){1,2})?"
)
_MIDNIGHT = re.compile(r"T00:00(:00(\.0+)?)?$")

_NUMBER_OR_TIME = re.compile(
    rf"[-+({_MINUS}]?[$€£]? ?\.?\d(?:[-\d.,:/]|{_SPACE_OR_APOSTROPHE})*(?:e[-+]?\d+)?[%)$€£]?|true|false", re.IGNORECASE
)


def looks_typed(text: str) -> bool:
    """Returns whether a text looks like a number, a boolean or a time, even if its meaning is not certain."""
    text = text.strip()
    return len(text) < 64 and bool(_NUMBER_OR_TIME.fullmatch(text) or _match_timestamp(text))


def standard_numbers(texts: pa.Array, point: str) -> pa.Array:
    """Removes the separators of thousands from numbers with the decimal point `point`, and replaces the minus sign."""
    texts = _without_groups(pc.replace_substring(texts, _MINUS, "-"), _SPACE_OR_APOSTROPHE, point)
    mark = "," if point == "." else r"\."
    is_ambiguous = pc.match_substring_regex(texts, rf"^[-+]?\d+{mark}\d+$")
    return pc.if_else(is_ambiguous, texts, _without_groups(texts, mark, point))


def without_separator(texts: pa.Array, separator: str, point: str) -> pa.Array:
    """Applies the option `thousands_separator`. A space also stands for the no-break spaces of a spreadsheet."""
    return _without_groups(texts, _SPACE_OR_APOSTROPHE if separator in " '" else literal(separator), point)


def _without_groups(texts: pa.Array, separator: str, point: str) -> pa.Array:
    """Removes the pattern `separator` from each number in which it divides the digits into groups of three."""
    form = rf"^[-+]?[1-9]\d{{0,2}}({separator}\d{{3}})+({literal(point)}\d+)?$"
    is_grouped = pc.match_substring_regex(texts, form)
    if not is_grouped.true_count:
        return texts
    return pc.if_else(is_grouped, pc.replace_substring_regex(texts, separator, ""), texts)


def literal(character: str) -> str:
    """Returns the pattern with which Arrow finds a character."""
    return rf"\x{{{ord(character):x}}}"


def standard_booleans(texts: pa.Array) -> pa.Array:
    """Replaces the words for booleans with "true" and "false"."""
    words = pc.ascii_lower(texts)
    texts = pc.if_else(pc.is_in(words, pa.array(TRUE_WORDS)), "true", texts)
    return pc.if_else(pc.is_in(words, pa.array(FALSE_WORDS)), "false", texts)


def standard_times(texts: pa.Array, kind: pa.DataType) -> pa.Array:
    """Applies `standard_time` to a string array."""
    return map_texts(texts, lambda text: standard_time(text, kind))


def map_texts(texts: pa.Array, function: Callable[[str], str]) -> pa.Array:
    """Applies a function once to each distinct text."""
    encoded = texts.dictionary_encode()
    return pa.array(list(map(function, encoded.dictionary.to_pylist())), pa.string()).take(encoded.indices)


def standard_time(text: str, kind: pa.DataType) -> str:
    """Returns a date, a time of day or a timestamp in the form of ISO 8601. The conversion checks its ranges."""
    if pa.types.is_time(kind):
        match = _TIME_OF_DAY.fullmatch(text)
        return text if match is None else _clock(match)
    if (match := _match_timestamp(text)) is None:
        return text
    month = _MONTHS.get(match["month"].lower(), match["month"])
    day = f"{match['year']}-{month:0>2}-{match['day']:0>2}"
    if match["hour"] is None:
        return day
    timestamp = f"{day}T{_clock(match)}{match['offset'] or ('Z' if match['utc'] else '')}"
    # Spreadsheets and pandas save a date as its midnight.
    return _MIDNIGHT.sub("", timestamp) if pa.types.is_date(kind) else timestamp


def parse_time(text: str, formats: Sequence[str]) -> str:
    """Returns a text in the form of ISO 8601 if it has one of some formats of `strptime`."""
    for time_format in formats:
        with suppress(ValueError):  # The next format is tried.
            spelled = datetime.strptime(text, time_format).isoformat()
            has_time = re.search("%[HIXc]", time_format)
            return spelled if has_time else spelled.removesuffix("T00:00:00")
    return text


def date_advice(text: str) -> str:
    """Returns a sentence with the option for a text that has a date such as 03/04/2026, and otherwise ""."""
    if (match := _DAY_OR_MONTH_FIRST.search(text)) is None:
        return ""
    mark = match["mark"]
    year = "%Y" if len(match["year"]) == 4 else "%y"
    clock = ":".join([" %H", "%M", "%S"][: match["clock"].count(":") + 1]) if match["clock"] else ""
    return (
        "Give the order of the day and the month with the reader option timestamp_parsers, as "
        f'["%d{mark}%m{mark}{year}{clock}"] or ["%m{mark}%d{mark}{year}{clock}"].'
    )


def _match_timestamp(text: str) -> re.Match[str] | None:
    for form in _TIMESTAMPS:
        if match := form.fullmatch(text):
            return match
    return None


def _clock(match: re.Match[str]) -> str:
    hour = int(match["hour"])
    if match["half"] is not None:
        if not 1 <= hour <= 12:
            return match[0]
        hour = hour % 12 + (12 if match["half"] in "pP" else 0)
    return f"{hour:02}{match['rest']}"
