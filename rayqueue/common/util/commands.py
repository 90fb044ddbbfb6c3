"""The shell commands that errors and the status advise.

An advised command stands between single quotes and contains none itself. Its end is therefore clear to a reader and to
a formatter, and it stays harmless if an operator copies the quotes too. Its arguments can come from any client::

    advised("group delete", "my group")   'rayqueue group delete my\\ group'
    advised("stage stop", "--help")       'rayqueue stage stop -- --help'

The process that writes an advice does not know how its reader has reached the cluster. `for_cluster` adds that later.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

from rayqueue.common.text.passwords import looks_like_password

DEFAULT_CLUSTER = "default"
# These commands manage processes, so they find their cluster through Ray and take no address.
FOUND_BY_NAME = (
    "start",
    "restart",
    "upgrade",
    "shutdown",
    "console",
    "token",
    "broker add",
    "broker remove",
    "broker rebalance",
    "quorum recover",
)
# These commands work on local files.
WITHOUT_CLUSTER = ("demo", "log")

# An equals sign is special only at the start of a word, in zsh.
_SPECIAL_CHARACTER = re.compile(r"^=|[^A-Za-z0-9_@%+=:,./-]")
_ANY_BUT_DASH = re.compile(r"[^-]")
_WORD = re.compile(r"""(?:"\$\{IFS:2:1\}"|"\$\(printf [\\0-7]+\)"|""" + r"""\\.|""|[^\s'`"\\])+""")
# Fixed commands in some messages stand between backticks. The lookahead keeps a client's text that opens a command
# from being closed by the quote of the next real one.
ADVISED_COMMAND = re.compile(rf"(?P<mark>['`])rayqueue(?P<words>(?> {_WORD.pattern})++)(?P=mark)(?!rayqueue )")
_WORD_OR_COMMAND = re.compile(rf"(?:{ADVISED_COMMAND.pattern}|\S)+")


def quote(text: str) -> str:
    """Returns a word that a POSIX shell passes as `text`. The word is printable, and does not end with a space."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if character == "\n":
            # A command substitution would drop it, and $'\n' has single quotes. This form needs bash or zsh.
            return '"${IFS:2:1}"'
        if character == "\0":
            return r"\\0"  # No argument can contain it. Without it, the command could name someone else's object.
        is_last_space = character == " " and match.end() == len(text)
        if character == "'" or is_last_space or not character.isprintable():
            return '"$(printf {})"'.format("".join(rf"\\{byte:03o}" for byte in _encode(character)))
        return f"\\{character}" if character.isascii() else character

    word = _SPECIAL_CHARACTER.sub(escape, text) or '""'
    # An error hides what looks like a password. That would turn `password=x\;reboot` into `password=***;reboot`.
    return _ANY_BUT_DASH.sub(escape, text) if looks_like_password(word) else word


def _encode(character: str) -> bytes:
    is_escaped_byte = "\udc80" <= character <= "\udcff"  # `os.fsdecode` returns these for a name that is not UTF-8.
    return character.encode(errors="surrogateescape" if is_escaped_byte else "surrogatepass")


def command_line(program: str, *arguments: object, **options: object) -> str:
    """Returns a command for a POSIX shell.

    Args:
        program: The fixed words at its start, such as "rayqueue stage stop".
        *arguments: The positional arguments.
        **options: The value of each long option, whose underscores become hyphens. True is a flag, None omits the
            option, and a list repeats it.
    """
    option_words = []
    for name, given in options.items():
        flag = f"--{name.replace('_', '-')}"
        for value in given if isinstance(given, list) else [given]:
            if value is not None:
                option_words.append(flag if value is True else _option(flag, str(value)))
    words = [quote(str(argument)) for argument in arguments]
    if any(word.startswith("-") for word in words):
        return " ".join([program, *option_words, "--", *words])
    return " ".join([program, *words, *option_words])


def _option(flag: str, value: str) -> str:
    return f"{flag}{'=' if value.startswith('-') else ' '}{quote(value)}"


def advised(command: str, *arguments: object, **options: object) -> str:
    """Returns a command of rayqueue, such as "stage stop", with its quotes. `command_line` describes the arguments."""
    return f"'{command_line(f'rayqueue {command}', *arguments, **options)}'"


def name_argument(cluster: str) -> str | None:
    """Returns the value of the option `name` that selects a cluster, which is None for the default one."""
    return None if cluster == DEFAULT_CLUSTER else cluster


def for_cluster(text: str, name: str, address: str = "") -> str:
    """Adds the cluster to each advised command that would not find it in the environment of this process.

    A bare command could change a copy of the cluster, which has the same topics and stages, or start a new cluster.

    Args:
        text: Any text.
        name: The name of the cluster, or "" if it is unknown. A command that needs it then gets a placeholder.
        address: The bootstrap servers through which the reader has reached the cluster, or "" for a lookup in Ray.
    """
    inherited_address = os.environ.get("RAYQUEUE_BOOTSTRAP", "")

    def add_cluster(match: re.Match[str]) -> str:
        words = _WORD.findall(match["words"])
        end = words.index("--") if "--" in words else len(words)
        if _starts_with(words, WITHOUT_CLUSTER) or _selects_cluster(words[:end]):
            return match[0]
        takes_address = not _starts_with(words, FOUND_BY_NAME)
        if takes_address and address:
            if address != inherited_address:
                words.insert(end, f"-b {quote(address)}")
        elif name != DEFAULT_CLUSTER or (takes_address and inherited_address):
            words.insert(end, _option("--name", name or "CLUSTER"))
        return f"{match['mark']}rayqueue {' '.join(words)}{match['mark']}"

    return ADVISED_COMMAND.sub(add_cluster, text)


def words_and_commands(text: str) -> list[str]:
    """Splits a text at the spaces at which a line may end, which are those outside of advised commands."""
    return [match[0] for match in _WORD_OR_COMMAND.finditer(text)]


def _starts_with(words: list[str], commands: Iterable[str]) -> bool:
    return words[0] in commands or " ".join(words[:2]) in commands


def _selects_cluster(words: list[str]) -> bool:
    return any(word.partition("=")[0] in ("--name", "-b") for word in words)
