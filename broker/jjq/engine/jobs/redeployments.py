"""Recognises the writer that a job leaves behind when it gets a new checkpoint or a writerId.

Two queries are the same job if they have the same name and `continues_work` is true. That rule also places failed starts.
"""

from typing import NamedTuple

from jjq.engine.jobs.queries import QueryWriter
from jjq.engine.jobs.rule import BEHIND_S
from jjq.engine.jobs.sources import JobSource


class Deployment(NamedTuple):
    query: QueryWriter
    sources: list[JobSource]

    @property
    def target_table_ids(self) -> frozenset[str]:
        return frozenset(target.origin for target in self.query.record.info.targets)


def without_superseded(deployments: list[Deployment], now: int) -> list[Deployment]:
    """Omits each query whose work a later query has taken over. An omitted query reappears if it commits again."""
    current_deployments = []
    later_by_targets: dict[frozenset[str], list[Deployment]] = {}
    for deployment in sorted(deployments, key=_finished_at, reverse=True):
        later_deployments = later_by_targets.setdefault(deployment.target_table_ids, [])
        if not any(_supersedes(successor, deployment, now) for successor in later_deployments):
            current_deployments.append(deployment)
        later_deployments.append(deployment)
    return current_deployments


def _finished_at(deployment: Deployment) -> int:
    return deployment.query.progress.finished_at


def _supersedes(new: Deployment, old: Deployment, now: int) -> bool:
    """Returns whether `new` has taken over from `old`. Both have the same targets, and `new` has committed last."""
    if new.query.query_id == old.query.query_id:
        return not (new.query.is_in_foreach_batch and old.query.is_in_foreach_batch)
    began_afterwards = new.query.record.started_at > _finished_at(old)
    if began_afterwards and new.query.record.former_writer == old.query.writer:
        return True
    if new.query.name != old.query.name:
        return False
    is_silent = now - _finished_at(old) >= BEHIND_S * 1_000_000
    if old.query.record.info.name:
        has_ended = began_afterwards or is_silent  # a rolling deployment runs both for a while
    else:
        # The unnamed queries of an application share its name.
        has_corrected_source = any(source.is_replaced or source.feed_starts for source in old.sources)
        has_ended = began_afterwards and (is_silent or has_corrected_source)
    return has_ended and continues_work(new, old)


def continues_work(new: Deployment, old: Deployment) -> bool:
    """Returns whether the new query writes every table, and reads every topic and partition, of the old one."""
    if not old.target_table_ids <= new.target_table_ids:
        return False
    partitions = {source.name: source.positions.keys() for source in new.sources}
    return all(
        source.name in partitions and source.positions.keys() <= partitions[source.name] for source in old.sources
    )
