"""Delta Lake's `txnAppId` and `txnVersion`, as options of a batch write or as settings of its session."""

import hashlib
from collections.abc import Callable

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from jjq.history.writer_names import WriterName
from jjq.model import check_name, visible_name
from jjq.plans.target import StageOwner
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.options.values import parse_long

APP_ID = "spark.databricks.delta.write.txnAppId"
VERSION = "spark.databricks.delta.write.txnVersion"
_NAME_LENGTH = 249
_ID_LENGTH = 32


def batch_owner(options: SinkOptions, setting: Callable[[str], str | None]) -> StageOwner:
    """Return the writer and number of a batch write. Spark gives tasks the session's settings as local properties."""
    if options.writer_id is not None and options.batch_id is not None:
        writer = _table_writer(options.writer_id, options.topic) if options.is_per_table else options.writer_id
        return writer, options.batch_id
    app = setting(APP_ID)
    text = setting(VERSION)
    if app is None and text is None:
        return None
    if app is None or text is None:
        raise InvalidArgument(f"the session has only one of {APP_ID} and {VERSION}; set both, or unset both")
    version = parse_long(text.strip())
    if version is None:
        raise InvalidArgument(f"{VERSION} must be a whole number from 0, not {short_repr(text)}")
    return _table_writer(app, options.topic), version


def _table_writer(app: str, topic: str | None) -> str:
    """Return the writer name under which the batches of txnAppId `app` are counted for one topic.

    If the topic's name cannot be part of a writer name, the application's name alone is returned.
    """
    try:
        check_name(app, "writer")
    except InvalidArgument:  # Delta Lake takes any text
        app = hashlib.sha256(app.encode()).hexdigest()[:_ID_LENGTH]
    name = visible_name(topic or "")
    writer = WriterName.of_table(app, name).text
    longest_length = len(writer) + max(0, _ID_LENGTH - len(name))  # the store replaces the table's name with an ID
    if not name or "#" in name or longest_length > _NAME_LENGTH:
        return app
    return writer
