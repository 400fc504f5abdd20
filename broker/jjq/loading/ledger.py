"""Shares the decimal separators and date orders of one load among the processes and runs that read its files.

Each reader records its findings as small files in a common directory. It writes its entries before it lists the others,
so at least one of two conflicting readers sees the conflict. The entries outlive the input files.
"""

import contextlib
import hashlib
import json
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from jjq.base import filesystem
from jjq.loading.conventions import ConventionFinding, Conventions
from jjq.loading.options import InputError
from jjq.loading.reader import read_tables
from jjq.loading.sources import InputSource

_DIRECTORY = "jjq-conventions"
_SUBJECTS = {"mark": "decimal mark", "order": "order of day and month"}
_FLAGS = {"mark": "--decimal point or --decimal comma", "order": "--date-format"}


class ConventionLedger:
    """Reads some of the `sources` of a load, and searches all of them to settle an ambiguous value.

    The findings are kept in `checkpoint`. If that is not a directory on this machine, each reader searches by itself.
    """

    def __init__(self, checkpoint: Path | None, sources: Sequence[InputSource]) -> None:
        self._directory = None
        with _reading(checkpoint):
            if checkpoint is not None and filesystem.is_dir(checkpoint):
                self._directory = checkpoint / _DIRECTORY
        self._conventions = Conventions(sources)
        self._recorded_findings = self._load_findings()
        for finding in self._recorded_findings:
            if all(_depends_on_data(finding, source) for source in sources[:1]):
                self._conventions.adopt(finding)

    def read_tables(self, source: InputSource, schema: pa.Schema) -> Iterator[pa.Table]:
        """Yield a file's rows. Raises InputError before yielding any that conflict with another file."""
        for table in read_tables(source, schema, conventions=self._conventions):
            findings = {finding for finding in self._conventions.findings() if _depends_on_data(finding, source)}
            if new_findings := findings - self._recorded_findings:
                self._record_findings(source, new_findings)
            yield table

    def _record_findings(self, source: InputSource, findings: set[ConventionFinding]) -> None:
        """Share new findings with the load's other readers.

        Raises InputError if they conflict with another's. Each reader writes before it reads, so at least one of two
        conflicting readers sees the conflict.
        """
        if self._directory is None:
            return
        written_files = [_write_finding(self._directory, finding) for finding in findings]
        other_findings = self._load_findings() - findings - self._recorded_findings
        conflicts = (finding for finding in findings for other in other_findings if finding.conflicts_with(other))
        if conflict := next(conflicts, None):
            # Withdraw the findings. Otherwise a retry would adopt them, and would not see the conflict.
            for file in written_files:
                file.unlink(missing_ok=True)
            raise InputError(
                f"{source.name}: column {'.'.join(conflict.path)!r} has ambiguous values, and another file of this "
                f"load has a different {_SUBJECTS[conflict.subject]}; use {_FLAGS[conflict.subject]}"
            )
        self._recorded_findings |= findings

    def _load_findings(self) -> set[ConventionFinding]:
        findings = set()
        with _reading(self._directory):
            for file in filesystem.entries(self._directory, "*.json") if self._directory else ():
                try:
                    path, *other_fields = json.loads(file.read_text())
                except FileNotFoundError:  # withdrawn after a conflict
                    continue
                findings.add(ConventionFinding(tuple(path), *other_fields))
        return findings


@contextlib.contextmanager
def _reading(directory: Path | None) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InputError(f"cannot read {error.filename or directory}: {error.strerror}") from error


def _depends_on_data(finding: ConventionFinding, source: InputSource) -> bool:
    """Return whether the options leave this subject to the data."""
    return not (source.options.decimal if finding.subject == "mark" else source.options.date_format)


def _write_finding(directory: Path, finding: ConventionFinding) -> Path:
    text = json.dumps(finding)
    final_path = directory / f"{hashlib.sha256(text.encode()).hexdigest()[:32]}.json"
    draft_path = directory / uuid.uuid4().hex
    try:
        directory.mkdir(exist_ok=True)
        draft_path.write_text(text)
        return draft_path.replace(final_path)
    except OSError as error:
        raise InputError(f"cannot write to {directory}: {error.strerror}; use {_FLAGS[finding.subject]}") from error
