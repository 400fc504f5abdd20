"""TRUNCATE, and the DELETE statements that need no Spark job. They run on the driver."""

from jjq import InvalidArgument
from jjq.filters.predicates import column_paths
from jjq.filters.pruning import Filter
from jjq.history.versions import WriteDetails
from jjq.plans.corrections import Correction
from jjq.plans.overwrites import plan_overwrite
from jjq.plans.plan import Swap
from jjq.plans.write_details import with_details
from pyspark_jjq.adapter.filters import translate_exactly
from pyspark_jjq.adapter.messages import WriteRequest
from pyspark_jjq.adapter.names import store_of
from pyspark_jjq.adapter.rewrites import check_columns
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.adapter.writes import batch_of, target_of
from pyspark_jjq.read.rows import METADATA_TYPES
from pyspark_jjq.write.backfills import USER_METADATA


def truncate(request: WriteRequest) -> None:
    """Remove all rows. With `sequence_by`, deletes would hide later rows with lower values, so swap the topic."""
    store = store_of(request)
    topic = target_of(request, CatalogTable.from_json(request["table"]))
    plan = Swap.begin(store, topic.name, "overwrite") if topic.config.sequence_by else plan_overwrite(store, topic)
    with plan.aborting(store):
        plan.commit(with_details(store, _details("truncate", request)), [], batch_of(request))


def delete(request: WriteRequest) -> None:
    table = CatalogTable.from_json(request["table"])
    store = with_details(store_of(request), _details("delete", request))
    correction = Correction(store, target_of(request, table))
    check_columns(table, correction.topic)
    if (where := _exact_filter(request)) is None:  # Spark asks `can_delete` first
        raise InvalidArgument("only a Spark job can evaluate the condition of this DELETE")
    correction.delete(where, batch=batch_of(request))


def _details(command: str, request: WriteRequest) -> WriteDetails:
    return WriteDetails(command, user_metadata=request.get("session", {}).get(USER_METADATA))


def can_delete(request: WriteRequest) -> bool:
    return _exact_filter(request) is not None


def _exact_filter(request: WriteRequest) -> Filter | None:
    """Return a delete's condition as a filter, or None if only Spark can evaluate it exactly."""
    table = CatalogTable.from_json(request["table"])
    predicate = translate_exactly(request["where"], {field.name: field for field in (*table.schema, *table.metadata)})
    columns = table.schema.names if table.typed else ["value"]
    stored_names = {name: name for name in columns}
    stored_names |= {table.metadata_name(name): name for name in METADATA_TYPES}
    if predicate is None:
        return None
    used_names = {path[0] for path in column_paths(predicate)}
    if not used_names <= stored_names.keys():
        return None
    return Filter(predicate, {name: stored_names[name] for name in used_names})
