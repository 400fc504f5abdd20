"""The option resumeWriter: a new checkpoint starts where a writer's last commit ended.

The stream continues from those offsets as it would from a checkpoint's, with the same checks for lost records, renames
and corrections. `resume_marks` describes how the sink learns of that start.
"""

import json
from collections.abc import Sequence

from pyspark.sql.datasource import InputPartition

from jjq import InvalidArgument, JjqError
from jjq.history.queries import topics_in
from jjq.history.run_ids import RunId
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.offsets import INITIAL, StreamOffsets
from pyspark_jjq.read.progress import subscriber_names
from pyspark_jjq.read.selection_keys import with_selection
from pyspark_jjq.read.start_log import log_start, warn_if_unrecorded
from pyspark_jjq.read.stream import NO_OFFSETS, BaseStreamReader
from pyspark_jjq.resume_tokens import JobOptions, ResumeToken, job_options_in
from pyspark_jjq.stores import fetch_views, open_store, with_retries
from pyspark_jjq.unrecorded_offsets import expect_offsets

type Json = dict[str, object]

_START_OVER = (
    "To get every row once, run the query with a new checkpoint, a new writer name and startingOffsets=earliest, into a "
    "new or emptied topic"
)


class ResumingStreamReader(BaseStreamReader):
    """A stream of micro-batches that can take its start from a writer."""

    _resume_token: ResumeToken | None = None
    _given_start: Json | None = None  # the result of `initialOffset`, if Spark has asked for it
    _has_logged_start = False
    _has_checked_writer = False

    def initialOffset(self) -> Json:
        self._given_start = self._with_job_options(self._first_start())
        return self._given_start

    def _first_start(self) -> Json:
        """Return a new checkpoint's start: after the last commit of resumeWriter, or by the starting options."""
        try:
            token = self._find_resume_token()
        except JjqError as error:  # deferred, because a repeat of the first micro-batch does not need the start
            self._checkpoint.record_initial_request()
            self._initial_error = error
            return NO_OFFSETS.to_json()
        if token is None:
            return self._start_from_options()
        if token.start is None:
            return token.added_to(self._start_from_options())
        # The writer has committed this start, so the subscriber may move there before the first micro-batch has finished.
        return token.added_to(json.loads(token.start))

    def _start_from_options(self) -> Json:
        return with_selection(super().initialOffset(), self.options)

    def _find_resume_token(self) -> ResumeToken | None:
        """Look the writer up once. Returns None without the option."""
        writer = self.options.resume_writer
        if self._resume_token is None and writer is not None:
            self._resume_token = with_retries(lambda: _last_position(self.options, writer))
        return self._resume_token

    def _is_query_start(self, offsets: StreamOffsets) -> bool:
        if self._resume_token is None or self._given_start is None:
            return super()._is_query_start(offsets)
        return offsets == StreamOffsets.from_json(self._given_start)

    def _next_end(self, start: Json, *, limited: bool) -> Json:
        end = super()._next_end(start, limited=limited)
        self._log_start(start, end)
        self._check_writer(start)
        if end != start:
            end = with_selection(end, self.options)
        return self._with_resume_fields(start, end)

    def _with_resume_fields(self, start: Json, end: Json) -> Json:
        """Add the job's options to a micro-batch's end, and the resume token if it begins at the query's start."""
        if end != start:
            end = self._with_job_options(end)
        if self._resume_token is None or start != self._given_start:
            return end
        return self._resume_token.added_to(end)

    def _with_job_options(self, offsets: Json) -> Json:
        """Add the options resumeWriter and subscriber to checkpoint offsets, where the query's sink reads them."""
        options = self.options
        topics = offsets["topics"]
        assert isinstance(topics, dict)
        if not topics or (options.resume_writer is None and options.subscriber is None):
            return offsets
        subscribers = []
        if options.subscriber is not None:
            subscribers = subscriber_names(options.subscriber, options.selection, topics)
        store_id = with_retries(lambda: open_store(options.path).id)
        return JobOptions(options.resume_writer, store_id, subscribers).added_to(offsets)

    def _log_start(self, start: Json, end: Json) -> None:
        if self._has_logged_start or self._initial_error is not None:
            return
        self._has_logged_start = True
        if self.options.resume_writer is not None:
            expect_offsets(self.options.resume_writer)
        is_new_checkpoint = start == self._given_start
        if is_new_checkpoint and ResumeToken.of(end):
            start = _recorded_start(start, end)
        token = ResumeToken.of(end) or self._resume_token
        log_start(self.options, StreamOffsets.from_json(start), token, is_new_checkpoint=is_new_checkpoint)

    def _check_writer(self, start: Json) -> None:
        """Check once, after a micro-batch has finished with resumeWriter, that a new checkpoint would find its offsets."""
        writer = self.options.resume_writer
        if writer is None or self._has_checked_writer or start == self._given_start:
            return
        finished_options = job_options_in(json.dumps(start))
        if finished_options is not None and finished_options.writer == writer:
            self._has_checked_writer = True
            warn_if_unrecorded(self.options.path, writer)

    @message_first()
    def partitions(self, start: Json, end: Json) -> Sequence[InputPartition]:
        self._log_start(start, end)
        if start != end:
            self._check_writer(start)
        if start == self._given_start and start != end:
            start = _recorded_start(start, end)
        return super().partitions(start, end)


def _recorded_start(given_start: Json, end: Json) -> Json:
    """Return the start with which the first micro-batch was planned, as recorded in its `end`.

    When Spark repeats that micro-batch, `given_start` may be later, because the writer may have committed since.
    """
    planned_token = ResumeToken.of(end)
    if planned_token is not None and planned_token.start is not None:
        return planned_token.added_to(json.loads(planned_token.start))
    current_token = ResumeToken.of(given_start)
    if current_token is None or current_token.start is None:
        return given_start
    initial_offsets = end.get(INITIAL)
    if isinstance(initial_offsets, dict):
        return initial_offsets
    return NO_OFFSETS.to_json()  # the end has the start of each partition


def _last_position(options: SourceOptions, writer: str) -> ResumeToken:
    """Return a token with the offsets at which this source ended in the writer's last commit.

    The token has no offsets if the writer has no commit. Raises InvalidArgument if the query cannot resume exactly.
    """
    store = open_store(options.path)
    run_id = store.backend.last_run(writer)
    if run_id is None:
        return ResumeToken(writer, store.id, None)
    record = RunId.parse(run_id).query
    if record is None or not record.info.source_offsets:
        raise _resume_error(
            writer,
            "its last commit has no source offsets. If its checkpoint still exists, run one more micro-batch from that, "
            f"with this version of jjq and after pyspark_jjq.register(spark). {_START_OVER}",
        )
    if record.has_state:
        raise _resume_error(writer, f"its query had state, which only its checkpoint holds. {_START_OVER}")
    if not record.is_sink:
        raise _resume_error(
            writer, f"it writes in foreachBatch, whose other writes may be unfinished. {_manual_resume_advice(writer)}"
        )
    candidates = _offsets_of_source(options, record.info.source_offsets)
    if not candidates:
        raise _resume_error(
            writer,
            f"its query did not read {options.selection}. Resume with the sources that `jjq writer show {writer}` lists",
        )
    if len(candidates) > 1:
        raise _resume_error(
            writer,
            f"several of its sources read {options.selection}, up to different offsets. {_manual_resume_advice(writer)}",
        )
    return ResumeToken(writer, store.id, candidates.pop())


def _offsets_of_source(options: SourceOptions, source_offsets: Sequence[str]) -> set[str]:
    """Return the entries of `source_offsets` that may belong to this source, judging by their topics.

    There is one entry for each source of the query, but Spark does not tell a source its index. If no entry has a
    selected topic, the entries without topics are returned.
    """
    selection = options.selection
    current_names = {view.id: name for name, view in fetch_views(options.path, selection).items()}
    matching_offsets = set()
    empty_offsets = set()
    for offsets in source_offsets:
        topics = topics_in(offsets)
        if topics == []:
            empty_offsets.add(offsets)
        for topic in topics or ():
            name = current_names.get(topic.id, topic.name)
            if not selection.selects(name):
                continue
            if selection.assignment is None or not topic.offsets.keys().isdisjoint(selection.assignment[name]):
                matching_offsets.add(offsets)
    return matching_offsets or empty_offsets


def _manual_resume_advice(writer: str) -> str:
    return (
        f"To continue from its last commit, stop its query, and give each source the startingOffsets that `jjq writer show "
        f"{writer}` prints instead of resumeWriter, with a new checkpoint and a new writerId"
    )


def _resume_error(writer: str, reason: str) -> InvalidArgument:
    return InvalidArgument(f"cannot resume writer {writer!r}, because {reason}", option="resumeWriter", writer=writer)
