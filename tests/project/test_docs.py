"""Check the documentation against the code, follow its links and run its examples."""

import contextlib
import dataclasses
import inspect
import itertools
import json
import os
import re
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq import Stage, model, pipe_settings, reports
from jjq.api.consume import groups
from jjq.api.produce.accumulator import PushFuture
from jjq.api.produce.producer import Producer
from jjq.columns.schema import METADATA_TYPES
from jjq.config import TopicConfig
from jjq.directory.log import peer_sync
from jjq.engine.write import objects
from jjq.errors import JjqError
from jjq.format import codec as fmt
from jjq.history import versions
from jjq.server.settings import ServerSettings
from tests.api import reference
from tests.support.examples import blocks, python_blocks, run_block, statements
from tests.support.newcomers import FIRST_PATH, Newcomer

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), ROOT / "tests" / "README.md", *(ROOT / "docs").rglob("*.md")])
API = "docs/reference/python-api.md"
ERRORS = "docs/reference/errors.md"
TOPICS = "docs/reference/topics.md"
FORMAT = "docs/internals/file-format.md"
GUIDES = (
    "cold-store",
    "python",
    "producing",
    "consuming",
    "channels",
    "exactly-once",
    "pipes",
    "redaction",
    "delta",
    "broker",
    "kafka",
)
REFERENCES_WITH_EXAMPLES = (
    "change-capture",
    "consumers",
    "corrections",
    "duckdb",
    "files",
    "pipes",
    "producers",
    "storage",
    "tables",
    "topics",
    "types",
)
DURATIONS = {
    "history_us": "history",
    "replaced_history_us": "history",
    "segment_age_us": "segment_age",
    "retention_us": "retention",
    "local_retention_us": "local_retention",
}  # the names that callers use


def page(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def is_named(name: str, text: str) -> bool:
    """Whether the name appears as code: `name`, `x.name`, `name(...)` and the like."""
    code = "\n".join(re.findall(r"```.*?```|`[^`\n]+`", text, re.DOTALL))
    return re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", code) is not None


# --- every name ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", jjq.__all__)
def test_every_public_name_is_documented(name: str) -> None:
    assert is_named(name, page(API) + page(ERRORS))


@pytest.mark.parametrize("field", [field.name for field in dataclasses.fields(TopicConfig)])
def test_every_setting_is_documented_with_its_default(field: str) -> None:
    text = page(TOPICS)
    assert is_named(field, text)
    assert re.search(rf"^\| `{DURATIONS.get(field, field)}` \| \S", text, re.MULTILINE)


def test_the_python_reference_is_current() -> None:
    assert page(API) == reference.render(), "run python -m tests.api.reference"


_VALUES = {
    name: kind
    for module in (groups, model, objects, pipe_settings, reports, versions)
    for name, kind in vars(module).items()
    if dataclasses.is_dataclass(kind) or hasattr(kind, "_fields")
}
# The location hint of a slice, and the results of hidden methods.
_INSIDE = {"Segment", "TablePart", "LogPosition", "WriteDetails"}


def returned() -> list[str]:
    """The value types that public calls return, including nested ones."""
    kinds: list[type] = [jjq.Store, jjq.Topic, jjq.Subscriber, jjq.Channel, Producer, PushFuture, Stage]
    calls = [each for kind in kinds for name, each in vars(kind).items() if callable(each) and not name.startswith("_")]
    said = [*jjq.__all__, *(str(inspect.signature(each).return_annotation) for each in calls)]
    found: set[str] = set()
    while new := {word for text in said for word in re.findall(r"\w+", text)} & _VALUES.keys() - found - _INSIDE:
        found |= new
        said = [str(each) for name in new for each in _VALUES[name].__annotations__.values()]
    return sorted(found)


def public_fields(kind: Any) -> list[str]:
    """The public fields and properties of a value type."""
    said = [name for name, each in vars(kind).items() if isinstance(each, property) and not name.startswith("_")]
    return [*(name for name in getattr(kind, "__annotations__", ()) if not name.startswith("_")), *said]


@pytest.mark.parametrize("name", returned())
def test_every_result_field_is_documented(name: str) -> None:
    rows = {row[0].strip("`"): row[2] for row in table_rows(section(page(API), "Result types"))}
    assert name in rows
    assert [each for each in public_fields(_VALUES[name]) if not is_named(each, rows[name])] == []


def test_only_returned_types_are_listed() -> None:
    rows = table_rows(section(page(API), "Result types"))
    assert {row[0].strip("`") for row in rows} == {*returned(), "Delivery", "Positions"}  # not dataclasses


def errors(kind: type[JjqError] = JjqError) -> Iterator[type[JjqError]]:
    yield kind
    for each in kind.__subclasses__():
        if each.__module__ == "jjq.errors":
            yield from errors(each)


@pytest.mark.parametrize("error", sorted(set(errors()), key=lambda each: each.code), ids=lambda each: each.code)
def test_every_error_is_documented_with_its_code_and_retryable_flag(error: type[JjqError]) -> None:
    row = f"| `{error.__name__}` | `{error.code}` | {'yes' if error.retryable else 'no'} |"
    assert row in page(ERRORS)


def test_no_two_errors_share_a_code() -> None:
    codes = [each.code for each in set(errors())]
    assert len(codes) == len(set(codes))


@pytest.mark.parametrize("name", METADATA_TYPES)
def test_every_metadata_column_is_documented(name: str) -> None:
    for where in (TOPICS, "docs/guides/spark.md"):
        assert is_named(name, page(where)), where


def test_every_spark_option_is_documented_with_its_default() -> None:
    options = pytest.importorskip("pyspark_jjq.options.parse", reason="pyspark is not installed")
    text = page("docs/reference/spark-options.md")
    common = table_rows(section(text, "Connection options"))
    for heading, wanted in (("Source options", options.SOURCE_OPTIONS), ("Sink options", options.SINK_OPTIONS)):
        rows = {row[0].strip("`"): row[1] for row in common + table_rows(section(text, heading))}
        assert rows == {each.name: each.default for each in wanted}


def test_every_spark_option_is_in_the_migration_guide() -> None:
    options = pytest.importorskip("pyspark_jjq.options.parse", reason="pyspark is not installed")
    text = page("docs/guides/kafka-migration.md")
    assert [
        each.name for each in (*options.SOURCE_OPTIONS, *options.SINK_OPTIONS) if not is_named(each.name, text)
    ] == []


def test_nothing_installs_jjq_from_a_package_index() -> None:
    command = re.compile(r"""pip install [\\"']*jjq(?![-\w])(?!\S* @)""")
    paths = [*PAGES, *(ROOT / "notebooks").glob("*.ipynb")]
    assert [path.name for path in paths if command.search(path.read_text(encoding="utf-8"))] == []


# --- links -----------------------------------------------------------------------------------------------------------


def anchors(text: str) -> set[str]:
    """The fragments that a page's headings can be reached by."""
    headings = re.findall(r"^#+ (.+)$", re.sub(r"```.*?```", "", text, flags=re.DOTALL), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_relative_link_resolves(path: Path) -> None:
    text = re.sub(r"```.*?```", "", path.read_text(encoding="utf-8"), flags=re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"\w+:", target):
            continue
        name, _, fragment = target.partition("#")
        linked = (path.parent / name).resolve() if name else path
        assert linked.exists(), target
        assert linked.is_relative_to(ROOT), target
        if fragment and linked.suffix == ".md":
            assert fragment in anchors(linked.read_text(encoding="utf-8")), target


# --- examples --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "README.md",
        "docs/quickstart.md",
        *(f"docs/reference/{name}.md" for name in REFERENCES_WITH_EXAMPLES),
        ERRORS,
        "docs/reference/spark-recovery.md",
        *(f"docs/guides/{name}.md" for name in GUIDES),
    ],
)
def test_examples_run_in_order(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = [block for block in python_blocks(ROOT / name) if not block.is_spark]
    assert python or blocks(ROOT / name, "sh")
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {"__name__": "__main__"}
    with contextlib.ExitStack() as opened:
        opened.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        for block in python:
            try:
                run_block(ROOT / name, block, names)
            finally:
                for value in names.values():
                    if isinstance(value, jjq.Store):
                        opened.callback(value.close)
        for block in blocks(ROOT / name, "sh"):
            path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
            environment = os.environ | {"PATH": path, "JJQ_STORE": "data/jjq"}
            subprocess.run(["sh", "-euc", block.code], env=environment, check=True)


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_example_results_are_checked_and_fit_in_80_columns(path: Path) -> None:
    """The site shows 80 columns at a width of 1,280 pixels. Put a longer result on the next line."""
    for block in python_blocks(path):
        results = [line for line in block.code.splitlines() if "# ->" in line]
        assert [line for line in results if len(line) > 80] == []
        assert len(results) == sum(wanted is not None for _, wanted in statements(block)), f"line {block.line}"


def test_first_path_is_in_the_navigation_and_each_page_points_to_the_next() -> None:
    navigation = [
        ROOT / "docs" / name for name in re.findall(r"(?m) (\S+\.md)$", page("mkdocs.yml").partition("\nnav:")[2])
    ]
    assert navigation[1 : len(FIRST_PATH) + 1] == FIRST_PATH  # after the index
    for path, next_path in itertools.pairwise(FIRST_PATH):
        [target] = re.findall(r"(?m)^Next: \[.*\]\((.*)\)\.$", path.read_text(encoding="utf-8"))
        assert path.parent / target == next_path


@pytest.mark.slow
def test_first_path_runs_in_one_folder_with_only_its_installs(tmp_path: Path) -> None:
    user = Newcomer(tmp_path)
    for path in FIRST_PATH:
        user.follow(path, with_spark=False)
    assert user.run("jjq", "tail", "flights", "-n", "1", "--columns", "delay").replace(" ", "") == '{"delay":7}\n'
    assert user.run("python", "-c", "import importlib.util; print(importlib.util.find_spec('pytest'))") == "None\n"


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_other_guides_run_in_one_folder_after_the_quick_start(tmp_path: Path) -> None:
    guides = ("time-travel", "redaction", "change-feed", "pipes", "delta", "replaying", "files", "cli", "kafka")
    user = Newcomer(tmp_path)
    user.install_for(ROOT / "docs/guides/consuming.md")
    for name in ("quickstart", *(f"guides/{guide}" for guide in guides), "reference/types"):
        user.follow(ROOT / f"docs/{name}.md", with_spark=False)
    assert user.run("jjq", "tail", "flights", "-n", "1", "--columns", "delay").replace(" ", "") == '{"delay":7}\n'


def created_by(path: Path) -> set[tuple[str, str]]:
    """The topics and checkpoints of a page's examples, each with its folder. `JJQ_STORE` is that of the quick start."""
    python, shell = ("\n".join(block.code for block in blocks(path, language)) for language in ("python", "sh"))
    stores = re.findall(r'(?:jjq\.open|abspath)\("(.*?)"', python) or ["data/jjq"] * ("JJQ_STORE" in python)
    in_python = re.findall(r'(?:create_topic\("|CREATE TABLE jjq\.)([\w.-]+)', python)
    in_shell = re.findall(r'(?:topic create |jjq push (?=.*--create)|\{"name": ")([\w.-]+)', shell)
    return {
        *itertools.product(stores, in_python),
        *(("data/jjq", topic) for topic in in_shell),
        *re.findall(r"(data/checkpoints)/([\w-]+)", python + shell),
    }


def test_no_two_pages_create_the_same_topic_or_checkpoint() -> None:
    created = {path: created_by(path) for path in PAGES}
    assert ("data/jjq", "flights") in created[FIRST_PATH[0]]
    assert [(a.name, b.name) for a, b in itertools.combinations(PAGES, 2) if created[a] & created[b]] == []


def test_no_example_creates_the_events_topic() -> None:
    """A topic with that name would break `/api/events` in the example store."""
    name = ServerSettings(store="data/jjq").events_topic
    made = re.compile(rf"create_topic\(.{name}\b|topic create {name}\b")
    assert [str(path) for path in PAGES if made.search(path.read_text(encoding="utf-8"))] == []


# --- bytes -----------------------------------------------------------------------------------------------------------


def section(text: str, heading: str) -> str:
    """The text under a heading, up to the next of any level."""
    match = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^#+ |\Z)", text, re.MULTILINE | re.DOTALL)
    assert match, heading
    return match.group(1)


def table_rows(text: str) -> list[list[str]]:
    """The cells of the first table in a text, without its head."""
    lines = [line for line in text.splitlines() if line.startswith("|")]
    end = next((i for i, line in enumerate(text.splitlines()) if line.startswith("|")), 0)
    table = []
    for line in text.splitlines()[end:]:
        if not line.startswith("|"):
            break
        table.append([cell.strip() for cell in re.split(r"(?<!\\)\|", line.strip().strip("|"))])
    assert lines, "no table"
    return table[2:]


def fields_of(*formats: str) -> list[tuple[int, int]]:
    """(position, size) of each field of structs that follow one another; padding is a field too."""
    found, position = [], 0
    for each in formats:
        for count, code in re.findall(r"(\d*)([a-zA-Z])", each.lstrip("<")):
            whole = code in "sx"
            size = int(count or 1) if whole else struct.calcsize("<" + code)
            for _ in range(1 if whole else int(count or 1)):
                found.append((position, size))
                position += size
    return found


def documented(heading: str) -> list[tuple[int, int]]:
    rows = table_rows(section(page(FORMAT), heading))
    return [(int(row[0]), int(row[1].split()[0])) for row in rows]


def test_message_metadata_matches_the_code() -> None:
    fields = fields_of(fmt.ACTIVE_FIELD.format, fmt.ACTIVE_CRC.format)
    assert documented("Message metadata") == fields
    text = section(page(FORMAT), "Message metadata")
    size = fmt.ACTIVE_FIELD.size + fmt.ACTIVE_CRC.size
    assert f"{size} bytes become {fmt.ACTIVE_CHARS} characters" in text
    assert f"the last {fmt.CRC_CHARS} of the {fmt.ACTIVE_CHARS} characters as `{fmt.NO_CRC.decode()}`" in text


def test_an_index_entry_matches_the_code() -> None:
    text = page(FORMAT)
    assert documented("Index entries") == fields_of(fmt._ENTRY_WITH_CRC.format)
    assert f"{fmt.ENTRY_SIZE}-byte entries" in text
    assert f"`{fmt.CRC_RESIDUE:#010x}`" in text


def test_kinds_and_reasons_of_entries_are_as_listed() -> None:
    text = page(FORMAT)
    assert re.findall(r"^\| (\d) \| ([A-Z]+) \|", text, re.MULTILINE) == [
        (str(fmt.OPEN), "OPEN"),
        (str(fmt.BATCH), "BATCH"),
        (str(fmt.CLOSE), "CLOSE"),
        (str(fmt.SYNC), "SYNC"),
    ]
    assert re.findall(r"^\| (\d) \| ([a-z]+) \|", text, re.MULTILINE) == [
        (str(number), reason) for number, reason in enumerate(fmt.CLOSE_REASONS)
    ]


def test_the_group_commit_file_matches_the_code() -> None:
    numbers, last, slots = documented("Group commit file")
    assert numbers == (0, peer_sync.NUMBERS.size)
    assert last == (peer_sync.NUMBERS.size, 1)
    assert slots == (peer_sync.SLOT_BYTES, peer_sync.SLOTS)
    assert documented("Slot layout") == fields_of(peer_sync.ANSWER.format, "<4s")
    assert f"byte {peer_sync.REQUEST_AT}" in section(page(FORMAT), "Slot layout")


def test_batch_metadata_matches_the_code() -> None:
    *fixed, crcs = documented("Batch metadata")
    assert fixed == fields_of(fmt._SEALED.format)
    assert crcs == (fmt._SEALED.size, 4)


def test_the_magics_are_as_written() -> None:
    text = page(FORMAT)
    for magic in (fmt.MAGIC_ACTIVE, fmt._MAGIC_SEALED):
        assert f"`{magic.decode()}`" in text
        assert f"`{fmt.b2a_base64(magic, newline=False).decode()}`" in text
    assert fmt.FORMAT_VERSION == 1  # the tables are of this version


def test_every_segment_file_and_every_table_of_the_catalog_is_described() -> None:
    text = page(FORMAT)
    migrations = (ROOT / "broker" / "jjq" / "catalog" / "migrations").glob("*.sql")
    tables = re.findall(r"CREATE TABLE (\w+)", "".join(each.read_text(encoding="utf-8") for each in migrations))
    assert [name for name in tables if name != "meta" and not is_named(name, section(text, "Catalog"))] == []
    assert all(f"<id>{suffix}" in text for suffix in (".arrows", ".index", ".arrow", ".json"))


@pytest.mark.slow
def test_site_has_every_page_in_its_navigation_and_no_broken_link(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path], cwd=ROOT, check=True)
    entries = json.loads((tmp_path / "search/search_index.json").read_bytes())["docs"]
    for words, guide in {"gdpr": "redaction", "rollback": "time-travel", "time travel": "time-travel"}.items():
        found = [entry for entry in entries if words in (entry["title"] + entry["text"]).lower()]
        best = max(found, key=lambda entry: (entry["boost"], words in entry["title"].lower()))
        assert best["location"].startswith(f"guides/{guide}/"), words
    assert "pa.Schema | None" in (tmp_path / "reference/python-api/index.html").read_text(encoding="utf-8")
