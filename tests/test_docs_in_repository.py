"""Checks the documentation as a reader of the repository sees it, in GitHub's Markdown and without the built site.

`make docs` checks the links of the site, and `test_docs.py` runs the examples.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import pkgutil
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parent.parent
API_PART = re.compile(r"<!-- generated: api (\S+) -->(.*?)<!-- end of generated text -->", re.DOTALL)
PUBLIC_MODULES = [
    "rayqueue",
    "rayqueue.admin",
    "rayqueue.aio",
    "rayqueue.cluster",
    "rayqueue.consumer",
    "rayqueue.queue",
    pytest.param("rayqueue.serve", marks=pytest.mark.slow),
    "rayqueue.share_consumer",
    "rayqueue.testing",
]
# A link such as [`Queue`][rayqueue.Queue] remains text, because the page does not define its target.
UNDEFINED_LINK = re.compile(r"\]\[[\w.]*\]")
# Only MkDocs understands directives, admonitions, tabs and definition lists.
BLOCK_OF_MKDOCS = re.compile(r"^(:::|!!!|\?\?\?|===|:) ", re.MULTILINE)


def markdown_files() -> Iterator[Path]:
    """Yields the Markdown files of the project. It does not ask Git, because an sdist has no repository."""
    for directory, children, files in os.walk(ROOT):
        children[:] = [name for name in children if not is_created_by_a_tool(Path(directory, name))]
        yield from (Path(directory, name) for name in files if name.endswith(".md"))


def is_created_by_a_tool(directory: Path) -> bool:
    is_hidden = directory.name.startswith(".") and directory.name not in (".ci", ".github")
    is_environment = (directory / "pyvenv.cfg").exists()
    return is_hidden or is_environment or directory.name in ("build", "dist", "node_modules")


@functools.cache
def parse(page: Path) -> list[Token]:
    return MarkdownIt("commonmark").enable("table").parse(page.read_text(encoding="utf-8"))


def inline_tokens(page: Path) -> list[Token]:
    return [child for token in parse(page) for child in token.children or ()]


@functools.cache
def anchors(page: Path) -> set[str]:
    """Returns GitHub's anchors for a page. "`Queue.put` fails" gets `queueput-fails`, and then `queueput-fails-1`."""
    tokens = parse(page)
    counts: Counter[str] = Counter()
    for index, token in enumerate(tokens):
        if token.type == "heading_open":
            text = "".join(child.content for child in tokens[index + 1].children)
            counts[re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")] += 1
    return {f"{anchor}-{number}" if number else anchor for anchor, count in counts.items() for number in range(count)}


def link_targets(page: Path) -> Iterator[str]:
    for token in [*parse(page), *inline_tokens(page)]:
        if token.type in ("link_open", "image"):
            yield token.attrGet("href") or token.attrGet("src") or ""
        elif token.type in ("html_block", "html_inline"):
            yield from re.findall(r'(?:href|src)="([^"]*)"', token.content)


def is_valid(link: str, page: Path) -> bool:
    url = urlsplit(link)
    if url.scheme:
        return True  # The tests do not use the internet.
    target = (page.parent / unquote(url.path)).resolve() if url.path else page
    if not target.exists() or not target.is_relative_to(ROOT):
        return False
    return not url.fragment or (target.suffix == ".md" and unquote(url.fragment) in anchors(target))


@pytest.mark.parametrize("page", sorted(markdown_files()), ids=lambda page: str(page.relative_to(ROOT)))
def test_page_works_in_plain_markdown(page: Path) -> None:
    assert [link for link in link_targets(page) if not is_valid(link, page)] == []
    texts = [token.content for token in inline_tokens(page) if token.type == "text"]
    assert [text for text in texts if UNDEFINED_LINK.search(text)] == []
    paragraphs = [token.content for token in parse(page) if token.type == "inline"]
    assert [paragraph for paragraph in paragraphs if BLOCK_OF_MKDOCS.search(paragraph)] == []


@pytest.mark.parametrize("module_name", PUBLIC_MODULES)
def test_reference_has_every_public_name(module_name: str) -> None:
    text = "\n".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs/reference").glob("*.md"))
    parts = dict(API_PART.findall(text))
    module = importlib.import_module(module_name)
    missing = []
    for name in module.__all__:
        exported = getattr(module, name)
        if inspect.ismodule(exported) or name == "__version__":
            continue
        is_ours = getattr(exported, "__module__", "").startswith("rayqueue")
        if not is_ours or (inspect.isclass(exported) and issubclass(exported, Exception)):
            # Constants and exceptions have no section of their own.
            if not re.search(rf"`rayqueue[\w.]*\.{name}`|\*\*`{name}`\*\*", text):
                missing.append(name)
            continue
        candidates = [path for path in parts if path.endswith(f".{exported.__name__}")]
        section = next((parts[path] for path in candidates if pkgutil.resolve_name(path) is exported), None)
        if section is None:
            missing.append(name)
        elif inspect.isclass(exported):
            shown = set(re.findall(r"`(\w+)`", section))
            missing += [f"{name}.{member}" for member in public_members(exported) if member not in shown]
    assert missing == []


def public_members(cls: type) -> Iterator[str]:
    """Yields the names of the methods and properties that rayqueue defines for a class."""
    for base in cls.__mro__:
        if base.__module__.startswith("rayqueue"):
            for name, member in vars(base).items():
                is_code = isinstance(member, property) or inspect.isroutine(getattr(cls, name, None))
                if is_code and not name.startswith("_"):
                    yield name
