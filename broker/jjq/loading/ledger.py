"""Shares the decimal marks and date orders of one load among the processes and runs that read its files.

Each reader records its findings as small files in a common directory. It writes its entries before it lists the others,
so at least one of two conflicting readers sees the conflict. The entries outlive the input files.
"""

from __future__ import annotations

import hashlib
import json
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.loading.conventions import Conventions, Finding
from jjq.loading.options import InputError
from jjq.loading.reader import read_tables
from jjq.loading.sources import Source

_DIRECTORY = "jjq-conventions"
_SUBJECTS = {"mark": "decimal mark", "order": "order of day and month"}
_FLAGS = {"mark": "--decimal point or --decimal comma", "order": "--date-format"}


class Ledger:
    """Reads some of the `sources` of a load, and searches all of them to settle an ambiguous value.

    The findings are kept in `checkpoint`. If that is not a directory on this machine, each reader searches by itself.
    """

    def __init__(self, checkpoint: Path | None, sources: Sequence[Source]) -> None:
        self._directory = checkpoint / _DIRECTORY if checkpoint is not None and checkpoint.is_dir() else None
        self._conventions = Conventions(sources)
        self._recorded = self._load()
        for finding in self._recorded:
            if all(_is_open(finding, source) for source in sources[:1]):
                self._conventions.adopt(finding)

    def read_tables(self, source: Source, schema: pa.Schema) -> Iterator[pa.Table]:
        """Yield a file's rows. Raises InputError before yielding any that conflict with another file."""
        for table in read_tables(source, schema, conventions=self._conventions):
            if new := {each for each in self._conventions.findings() if _is_open(each, source)} - self._recorded:
                self._record(source, new)
            yield table

    def _record(self, source: Source, findings: set[Finding]) -> None:
        if self._directory is None:
            return
        entries = [_write(self._directory, finding) for finding in findings]
        others = self._load() - findings - self._recorded
        if conflict := next((own for own in findings for other in others if own.conflicts_with(other)), None):
            for entry in entries:  # otherwise a retry would adopt them, and not see the conflict
                entry.unlink(missing_ok=True)
            raise InputError(
                f"{source.name}: column {'.'.join(conflict.path)!r} has ambiguous values, and another file of this "
                f"load has a different {_SUBJECTS[conflict.subject]}; use {_FLAGS[conflict.subject]}"
            )
        self._recorded |= findings

    def _load(self) -> set[Finding]:
        found = set()
        for entry in self._directory.glob("*.json") if self._directory else ():
            try:
                path, *rest = json.loads(entry.read_text())
            except FileNotFoundError:  # withdrawn after a conflict
                continue
            found.add(Finding(tuple(path), *rest))
        return found


def _is_open(finding: Finding, source: Source) -> bool:
    """Return whether the options leave this subject to the data."""
    return not (source.options.decimal if finding.subject == "mark" else source.options.date_format)


def _write(directory: Path, finding: Finding) -> Path:
    text = json.dumps(finding)
    entry = directory / f"{hashlib.sha256(text.encode()).hexdigest()[:32]}.json"
    draft = directory / uuid.uuid4().hex
    try:
        directory.mkdir(exist_ok=True)
        draft.write_text(text)
        return draft.replace(entry)
    except OSError as error:
        raise InputError(f"cannot write to {directory}: {error.strerror}; use {_FLAGS[finding.subject]}") from error
