"""Replaces the indexes of the API and the CLI with the full docstrings and help texts when MkDocs builds the site.

mkdocstrings uses dotted names as anchors, so the links to the reference change too. For example,
`queue.md#queueput` becomes `queue.md#rayqueue.Queue.put`.
"""

from __future__ import annotations

import re
from pathlib import Path

from generate import cli_reference
from mkdocs.structure.pages import Page

REFERENCE = Path(__file__).resolve().parent / "reference"
API_PART = re.compile(r"<!-- generated: api (\S+) -->(.*?)<!-- end of generated text -->", re.DOTALL)
CLI_PART = re.compile(r"<!-- generated: cli -->.*?<!-- end of generated text -->", re.DOTALL)
LINK_WITH_ANCHOR = re.compile(r"\]\(([\w./-]*)#([\w-]+)\)")

# The options of mkdocstrings that differ from those in mkdocs.yml.
OPTIONS = {
    "rayqueue.errors": {
        "show_root_heading": False,
        "show_root_toc_entry": False,
        "show_bases": True,
        "heading_level": 1,
        "filters": ["^[A-Z][a-z]"],
    },
}


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    path = Path(page.file.abs_src_path)

    def translate_link(link: re.Match[str]) -> str:
        target = (path.parent / link[1] if link[1] else path).resolve()
        names = _names_by_anchor(target) if target.parent == REFERENCE else {}
        return f"]({link[1]}#{names.get(link[2], link[2])})"

    markdown = CLI_PART.sub(lambda _: cli_reference(), markdown)
    return LINK_WITH_ANCHOR.sub(translate_link, API_PART.sub(_directive, markdown))


def _directive(part: re.Match[str]) -> str:
    return f"::: {part[1]}\n    options: {OPTIONS.get(part[1], {})}"


def _names_by_anchor(page: Path) -> dict[str, str]:
    """Returns the dotted name for each generated heading of a page, by the anchor that GitHub gives the heading."""
    names = {}
    for name, text in API_PART.findall(page.read_text()):
        for heading in re.findall(r"^#+ (.+)", text, re.MULTILINE):
            anchor = heading.lower().replace(".", "").replace(" ", "-")
            _, dot, member = heading.partition(".")
            names[anchor] = name + dot + member
    return names
