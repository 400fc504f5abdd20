"""The read-only table `NAME$feed`, which is NAME with the option readChangeFeed.

Before 4.3, Spark loads a table without its options, so only a name can change the columns. No topic's name has a `$`.
"""

import json

from jjq import InvalidArgument
from pyspark_jjq.adapter.changes_clause import range_options, without_clause_options
from pyspark_jjq.adapter.messages import CatalogRequest
from pyspark_jjq.adapter.options import CLAUSE_OPTION

_SUFFIX = "$feed"
_WRITES = ("writer", "begin", "truncate", "delete", "real_time_sink")


def with_feed_option(text: str) -> str:
    """Add the option readChangeFeed to the JSON of a request about `NAME$feed` or with a CHANGES clause.

    Other requests are returned unchanged. Raises InvalidArgument if the request does more than read the feed.
    """
    request: CatalogRequest = json.loads(text)
    if "changes_clause" in request:
        options = without_clause_options(
            {option.lower(): value for option, value in request.get("options", {}).items()}
        )
        bounds = {CLAUSE_OPTION: json.dumps(range_options(request["changes_clause"])), "readchangefeed": "true"}
        return json.dumps(request | {"options": options | bounds})
    if request.get("name", "").lower().endswith(_SUFFIX):
        name = request["name"] = request["name"][: -len(_SUFFIX)]
        is_read = request["operation"] == "load" and not request.get("privileges")
        if "timestamp" in request or "version" in request:
            raise InvalidArgument(
                "a change feed cannot be read with VERSION AS OF or TIMESTAMP AS OF; use the option endingVersion or endingTimestamp"
            )
    elif request.get("table", {}).get("feed"):
        name = request["table"]["topic"]
        is_read = request["operation"] not in _WRITES
    else:
        return text
    if not is_read:
        raise InvalidArgument(f"the change feed of {name!r} can only be read; name the table without {_SUFFIX}")
    options = {option.lower(): value for option, value in request.get("options", {}).items()}
    return json.dumps(request | {"options": options | {"readchangefeed": "true"}})
