"""The process of a `SchemaChecker`. Its argument is the CPU time for one check, in seconds."""

from __future__ import annotations

import hashlib
import os
import resource
import signal
import sys
import warnings

import msgspec

from rayqueue.common.schemas.checks import MAX_PROBLEM_CHARACTERS, MAX_PROBLEMS, ParsedSchema, load_parser
from rayqueue.common.schemas.schemas import ResolvedSchema
from rayqueue.common.schemas.subjects import resolve
from rayqueue.errors import InvalidSchema, MissingDependency
from rayqueue.server.schema_registry.checker import (
    MAX_MEMORY_BYTES,
    NEW_SCHEMA_ID,
    CheckRequest,
    CheckResult,
    read_message,
    write_message,
)

NICENESS = 10
MAX_ERROR_CHARACTERS = 2_000


def check(request: CheckRequest) -> CheckResult:
    """Returns the result of a request. A schema on which a library fails is invalid or incompatible."""
    try:
        for schema_type in {schema.schema_type for schema in request.schemas}:
            load_parser(schema_type)
    except MissingDependency as error:
        return CheckResult(missing_dependency=str(error))
    schemas = resolve(request.schemas)
    try:
        parsed = ParsedSchema(schemas[NEW_SCHEMA_ID], allows_flaws=True)
        if request.rejects_flaws and parsed.flaws:
            _check_flaws(parsed, [schemas[schema_id] for _, schema_id in request.versions[-1:]])
        text, descriptor, normal_form = parsed.forms(request.normalizes)
        result = CheckResult(_encodable(text), descriptor, hashlib.sha256(normal_form.encode()).digest())
    except InvalidSchema as error:
        return CheckResult(error=_encodable(str(error)[:MAX_ERROR_CHARACTERS]))
    except Exception as error:  # The libraries raise many types for input that they do not expect.
        return CheckResult(error=f"The schema cannot be parsed: {_describe(error)}")
    for version, schema_id in reversed(request.versions):
        try:
            earlier = ParsedSchema(schemas[schema_id], allows_flaws=True)
            problems = parsed.find_problems(request.level, version, earlier, request.policy)
        except Exception as error:
            problems = [f"The registry cannot check the schema against version {version}: {_describe(error)}"]
        result.problems += map(_encodable, problems)
        if len(result.problems) >= MAX_PROBLEMS:
            break
    return result


def _check_flaws(parsed: ParsedSchema, earlier: list[ResolvedSchema]) -> None:
    """Raises `InvalidSchema` for a new flaw. The successor of an imported schema may keep its flaws."""
    inherited = {flaw for schema in earlier for flaw in ParsedSchema(schema, allows_flaws=True).flaws}
    for flaw in parsed.flaws:
        if flaw not in inherited:
            raise InvalidSchema(flaw)


def _describe(error: Exception) -> str:
    if isinstance(error, RecursionError | MemoryError):
        return "It is too large or too deeply nested, or it has a circular definition."
    return _encodable(repr(error)[:MAX_PROBLEM_CHARACTERS])


def _encodable(text: str) -> str:
    """Replaces the lone surrogates that an escape sequence in a JSON string can produce."""
    return text.encode(errors="replace").decode()


def _limit_process() -> None:
    os.nice(NICENESS)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)
    # macOS does not enforce a limit on data, and rejects one that is below its address space.
    if sys.platform == "linux" and (hard == resource.RLIM_INFINITY or hard > MAX_MEMORY_BYTES):
        resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)  # The broker may ignore it, which a process inherits.


def main() -> None:
    """Serves requests until the broker closes the pipe. The timer's signal ends the process."""
    _limit_process()
    warnings.simplefilter("ignore")  # A schema must not write to the broker's log.
    while (data := read_message(sys.stdin.buffer)) is not None:
        signal.setitimer(signal.ITIMER_PROF, float(sys.argv[1]))
        write_message(sys.stdout.buffer, check(msgspec.msgpack.decode(data, type=CheckRequest)))


if __name__ == "__main__":
    main()
