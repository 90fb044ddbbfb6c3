"""The digest of a version, and the choice of the modules that travel with a deployment."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest

from rayqueue.errors import ConfigError
from rayqueue.pipelines.stages.code import user_modules
from rayqueue.pipelines.stages.control.stored_spec import freeze
from rayqueue.pipelines.stages.pickled_code import load_modules, unpack
from rayqueue.pipelines.stages.spec import StageSpec

Write = Callable[[dict[str, str]], Path]


def spec_of(function: Any, **fields: Any) -> StageSpec:
    return StageSpec(function, "in", (), "group", "name", **fields)


def version_of(spec: StageSpec) -> str:
    return freeze(spec).code_version


def defined(source: str) -> Any:
    """Returns the `f` of a notebook's cell."""
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(source, "<cell>", "exec", dont_inherit=True), names)
    return names["f"]


def forget_modules() -> None:
    for name in [name for name in sys.modules if name.startswith("own")]:
        del sys.modules[name]
    importlib.invalidate_caches()


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Write]:
    """Writes files to a directory on `sys.path`. The names of the modules start with "own"."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write_files(contents: dict[str, str]) -> Path:
        for name, content in contents.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(content)
        importlib.invalidate_caches()
        return tmp_path

    yield write_files
    forget_modules()


@pytest.mark.parametrize(
    ("template", "old", "new"),
    [
        ("def f(): return {}", "1", "2"),
        ("def f(): return {}", "1", "1.0"),
        ("def f(): return '{}'", "a" * 32, "b" * 32),
        ("def f(): return '{}.py'", "a", "b"),
        ("def f(): return {}'a'", "", "b"),
        ("def f(x): return x in {{'a', '{}'}}", "b", "c"),
        ("def f(x={}): return x", "1", "2"),
        ("def f(*, x={}): return x", "1", "2"),
        ("def f(x): return x.{}", "a", "b"),
        ("f = (lambda x: lambda: x)({})", "(1, 2)", "[1, 2]"),
        ("def g(): return {}\ndef f(): return g()", "1", "2"),
        ("class f: limit = {}", "1", "2"),
        ("class f: '{}'", "A prompt.", "Another prompt."),
        ("def f():\n  class C: limit = {}\n  return C", "1", "2"),
        ("import dataclasses\n@dataclasses.dataclass\nclass f: g: object = lambda: {}", "1", "2"),
        ("import enum\nclass f(enum.Enum): A = {}", "1", "2"),
        ("import {} as m\ndef f(): return m", "json", "pickle"),
        ("import numpy\nw = numpy.zeros(5000)\nw[2500] = {}\ndef f(): return w", "1", "2"),
        ("class C: pass\nc = C()\nc.all = {{c}}\nc.n = {}\ns = c.all\ndef f(): return s", "1", "2"),
        ("import pydantic\nclass f(pydantic.BaseModel): n: int = pydantic.Field(gt={})", "1", "2"),
        ("import pydantic\nclass f(pydantic.BaseModel): n: {}", "int", "str"),
    ],
)
def test_any_change_of_the_code_is_another_version(template: str, old: str, new: str) -> None:
    first, again, changed = (version_of(spec_of(defined(template.format(value)))) for value in (old, old, new))
    assert first == again != changed


@pytest.mark.parametrize("template", ["{}" * 32, "{}.py"], ids=["id", "path"])
def test_any_text_in_an_argument_counts(template: str) -> None:
    assert len({version_of(spec_of(len, fn_args=(template.replace("{}", digit),))) for digit in "01"}) == 2


def test_version_ignores_whether_equal_values_are_one_object() -> None:
    text = "-".join("ab")
    pair = (text, text.encode())
    assert version_of(spec_of(len, fn_args=(pair, pair))) == version_of(spec_of(len, fn_args=(pair, ("a-b", b"a-b"))))


SCRIPT = """
import abc, copy, dataclasses, enum, functools, re, typing
import pydantic
import own_helper
from rayqueue.pipelines.stages.control.stored_spec import freeze
from rayqueue.pipelines.stages.spec import StageSpec

class Color(enum.Flag):
    RED = 1
    BLUE = 2

class Point(typing.NamedTuple):
    x: int

@dataclasses.dataclass(frozen=True)
class City:
    name: str

class Options(pydantic.BaseModel):
    size: int = 1

    @pydantic.field_validator("size")
    @classmethod
    def check(cls, size):
        return size

class Base(abc.ABC):
    limit: int = 3

CITIES = {City("Oslo"), City("Bern"), City("Rome"), frozenset("abc"), frozenset("def")}

class Model[T](Base):
    words = re.compile("a+")

    def __call__(self, batch: T):
        class Local:
            self.first, self.second = 1, 2
        options = Options(size=2)
        options.size = 3
        return "a" in {"a", "b", "c"}, City("a") in CITIES, Color.RED | Color.BLUE, Point(1), own_helper.N, __file__

def version():
    return freeze(StageSpec(Model, "in", (), "group", "name", fn_args=(Options(), {"x", "y", "z"}))).code_version

print(version())
model = copy.copy(Model())
model([]), isinstance(model, Base), typing.get_type_hints(Model), repr(City("a")), Options.model_json_schema()
print(version())
"""


@pytest.mark.slow
def test_version_is_the_same_in_each_run_of_a_script(tmp_path: Path) -> None:
    def versions(seed: int, prefix: str) -> list[str]:
        directory = tmp_path / str(seed)
        directory.mkdir()
        (directory / "own_helper.py").write_text("N = 1")
        (directory / "job.py").write_text(prefix + SCRIPT)
        environment = {**os.environ, "PYTHONHASHSEED": str(seed)}
        return subprocess.check_output([sys.executable, directory / "job.py"], env=environment, text=True).split()

    found = versions(1, "") + versions(2, "# A comment.\n" * 300 + "def other(): return 'a', {'a', 'b', 'c'}\n")
    assert found == found[:1] * 4


PROJECT = {
    "own/__init__.py": "",
    "own/model.py": "import json, numpy, rayqueue\nfrom . import a\ndef f():\n  from .sub.b import g\n  return g()",
    "own/a.py": "import functools\n@functools.cache\ndef cached(): pass\nclass Options: pass",
    "own/sub/b.py": "def g():\n  import own_space.inner.c as c\n  return c.N",
    "own/unused.py": "",
    "own_space/inner/c.py": "N = 1",
    "own_plugins/__init__.py": "",
    "own_plugins/one.py": "",
    "own_broken.py": "def",
    "own_installed/__init__.py": "",
    "own_installed-1.dist-info/RECORD": "own_installed/__init__.py,,\n",
}


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        (
            "from own.model import f",
            "own own.a own.model own.sub own.sub.b own_space own_space.inner own_space.inner.c",
        ),
        ("from own.a import cached as f", "own own.a"),
        ("import own.a\nf = own.a.Options()", "own own.a"),
        ("import own.a\ndef f(): return own.a", "own own.a"),
        ("def f():\n  from own import a, missing", "own own.a"),
        ("def f():\n  import own_missing, own_installed, own_space, own_broken", "own_broken"),
        ("import importlib\ndef f(x): importlib.import_module(f'own_plugins.{x}')", "own_plugins own_plugins.one"),
    ],
    ids=["transitive", "cached", "instance", "module", "lazy", "foreign", "computed"],
)
def test_modules_of_the_user_travel(write: Write, cell: str, expected: str) -> None:
    write(PROJECT)
    assert list(load_modules(freeze(spec_of(defined(cell))).pickled_modules)) == expected.split()


@pytest.mark.parametrize("change", ["edited", "imported", "deleted"])
def test_worker_imports_the_modules_as_they_were(write: Write, change: str) -> None:
    root = write(PROJECT)
    spec = freeze(spec_of(defined("from own.model import f")))
    forget_modules()
    write({"own_space/inner/c.py": "N = 2"})
    if change == "imported":
        assert defined("from own.model import f")() == 2
    assert version_of(spec_of(defined("def f():\n  import own.model"))) != spec.code_version
    if change == "deleted":
        for name in ("own", "own_space"):
            (root / name).rename(root / f"moved_{name}")
    assert unpack(spec).fn() == 1
    assert (sys.modules["own.a"].__file__, sys.modules["own"].__path__) == (f"{root}/own/a.py", [f"{root}/own"])


def test_module_finds_the_data_files_of_the_copy_on_its_node(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    root = write({"own/__init__.py": "N = 1", "node/own/__init__.py": "N = 2", "node/own/words.txt": "word"})
    spec = freeze(spec_of(defined("def f():\n  import own\n  return own")))
    monkeypatch.syspath_prepend(root / "node")
    package = unpack(spec).fn()
    assert (package.N, files(package).joinpath("words.txt").read_text()) == (1, "word")


def test_traceback_has_the_deployed_lines(write: Write) -> None:
    write({"own.py": "def f():\n  raise KeyError('deployed')"})
    spec = freeze(spec_of(defined("from own import f")))
    write({"own.py": "# Another\n# file"})
    with pytest.raises(KeyError) as caught:
        unpack(spec).fn()
    assert traceback.extract_tb(caught.tb)[-1].line == "raise KeyError('deployed')"


MODULE = "LIMIT = 1\ncalls = 0\ndef f():\n  global calls\n  calls += 2\nclass C:\n  def g(self): return 3\n"


@pytest.mark.parametrize("number", "23")
def test_module_that_was_edited_after_its_import_must_be_reloaded(write: Write, number: str) -> None:
    write({"own.py": MODULE})
    module = importlib.import_module("own")
    module.f()
    module.LIMIT = 5
    write({"own.py": f"# A comment changes no behaviour.\n{MODULE}"})
    old = version_of(spec_of(module.f))
    write({"own.py": MODULE.replace(number, "9")})
    with pytest.raises(ConfigError):
        freeze(spec_of(module.f))
    assert version_of(spec_of(importlib.reload(module).f)) != old


def test_too_much_source_is_rejected(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    write({"own.py": "def f(): pass"})
    monkeypatch.setattr(user_modules, "MAX_SOURCE_BYTES", 10)
    with pytest.raises(ConfigError):
        freeze(spec_of(defined("from own import f")))
