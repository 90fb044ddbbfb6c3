"""Hides passwords in the text of errors and logs."""

from __future__ import annotations

import re

# Azure's URIs have the name of the container in the place of a user. A password can contain slashes.
_USER_INFO = re.compile(r"://[^\s/:]*:\S{0,512}@|(?<!abfs)(?<!abfss)://[^\s/]*@")
_QUERY = re.compile(r"(://[^\s?#]{0,512}[?#])[^\s'\"]+")
# A password in a command line, in an environment variable, in a connection string or in the query of a URI. The quote
# that opens an advised command does not end a password.
_NAMED_PASSWORD = r"""
        (?P<name>
            (?i:password|passwd|;pwd|secret\w{0,16}|signature|accountkey|api_?key)=
          | (?:--|[?&])token= | _TOKEN=
          | --[a-z-]{0,32}password(?:\ |',\ )       # The second form is in a list of arguments.
          | ['"](?i:password)['"]:\ ?                # A dict, or JSON.
        )
        (   "[^"\n]{0,512}" | '[^'\n]{0,512}'(?!rayqueue\ ) | \{[^}\n]{0,512}\}
          | (?!\.\.\.)[^\s&;'"]+(?:[^\n;'"`]{0,64}(?=;(?:\w|$)))?  # In a connection string, it ends at a semicolon.
        )"""
# The name of a directory in a table that is partitioned in Hive's style, such as lake/signature=v2/part-0.parquet.
# A password can contain slashes too, so the path must continue with a file's extension or with another such directory.
_REST_OF_PATH = r"""[^\s/&;'"]{0,256}(?:/[\w-]{1,256}){0,16}/[\w*-]{1,256}[=.]\w"""
# A name such as secret_level needs less evidence than secret_key, because it describes a secret and is none itself.
_DESCRIPTIVE_NAME = r"secret_(?!\w{0,16}(?i:key|token|pass|value))\w{1,16}="
_DIRECTORY_OR_PASSWORD = re.compile(
    rf"""(?P<directory>
            /(?<=[^\s/]/) (?!(?i:password|passwd)=) [\w-]{{1,64}}= (?={_REST_OF_PATH} | [\w-]{{1,256}}/(?![^\s'"`]))
          | /{_DESCRIPTIVE_NAME}
          | (?<![^\s'"`(=]) {_DESCRIPTIVE_NAME} (?={_REST_OF_PATH})
        ) | {_NAMED_PASSWORD}""",
    re.VERBOSE,
)


def without_passwords(text: str) -> str:
    """Hides the user and the password of each URI in a text, and each value whose name shows that it is a password.

    Call `excerpt` for a text of any length, as every `RayQueueError` does. Call either before you shorten a text,
    because the rest of a password is not recognized. The directories of a path are kept::

        secret_key=ab/cd                          secret_key=***
        lake/secret_level=3/day=1/part.parquet    lake/secret_level=3/day=1/part.parquet
    """
    return _DIRECTORY_OR_PASSWORD.sub(
        lambda match: match["directory"] or f"{match['name']}***", _USER_INFO.sub("://***@", text)
    )


def looks_like_password(word: str) -> bool:
    """Returns whether `without_passwords` can hide a part of a word, or the text that follows it."""
    return any(without_passwords(text) != text for text in (f"{word}more", f"{word} more"))


def without_secrets(text: str) -> str:
    """Hides the user, the password and the query of each URI in a text."""
    return _QUERY.sub(r"\1***", _USER_INFO.sub("://***@", text))
