"""MkDocs hooks that add the linked files outside `docs/` to the site, so that the same links work there and in git."""

import json
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
_CODE_OR_LINK = re.compile(r"(?ms)^(`{3,}).*?^\1|\]\((?!\w+:)(?P<path>[^)#\s]+)")
_TABLE_CELL = re.compile(r"<t[dh]\b.*?</t[dh]>")
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
# A search multiplies a page's score by the factor for its folder or file.
_SEARCH_BOOSTS = {"guides": 3, "quickstart.md": 2, "decisions": 0.05, "upgrading.md": 0.3, "project": 0.3}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Rewrites every page's links, and follows those that leave `docs/`."""
    pending = [DOCS / page.src_uri for page in files.documentation_pages()] + sorted(ROOT.glob("*.md"))
    seen = set(pending)
    while pending:
        path = pending.pop()
        text, linked = _relinked(path)
        if (page := files.get_file_from_path(_site_path(path))) is not None:
            files.remove(page)
        files.append(File.generated(config, _site_path(path), content=text))
        pending += [target for target in linked - seen if not target.is_relative_to(DOCS)]
        seen |= linked
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Ranks the guides first in a search, and the project's history last."""
    page.meta.setdefault("search", {})["boost"] = _SEARCH_BOOSTS.get(page.file.src_uri.partition("/")[0], 1)
    return markdown


def on_page_content(html: str, **_: object) -> str:
    """GitHub needs a backslash before a pipe in a table's code, which Python-Markdown would show."""
    return _TABLE_CELL.sub(lambda cell: cell[0].replace("\\|", "|"), html)


def _site_path(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    name = "/".join(part.lstrip(".") for part in path.relative_to(ROOT).parts)  # MkDocs leaves out hidden files
    return f"project/{name.removesuffix('.md')}.md"


def _relinked(path: Path) -> tuple[str, set[Path]]:
    """Returns a page's text for the site, and the files that it links to. MkDocs reports the missing ones."""
    linked = set()

    def relink(match: re.Match[str]) -> str:
        if not match["path"] or not (target := (path.parent / match["path"]).resolve()).exists():
            return match[0]
        linked.add(target)
        return f"]({os.path.relpath(_site_path(target), Path(_site_path(path)).parent)}"

    return _CODE_OR_LINK.sub(relink, _markdown(path)), linked


def _markdown(path: Path) -> str:
    """Shows a directory as a list, and a notebook or any other file as its code."""
    heading = f"{_NOT_SEARCHED}# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        names = sorted(child.name for child in path.iterdir() if not child.name.startswith((".", "__")))
        return heading + "".join(f"- `{name}`\n" for name in names)
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".ipynb":
        cells = ((cell["cell_type"], "".join(cell["source"])) for cell in json.loads(text)["cells"])
        return "\n\n".join(f"```python\n{source}\n```" if kind == "code" else source for kind, source in cells)
    return text if path.suffix == ".md" else f"{heading}````{path.suffix[1:]}\n{text}\n````"
