"""Jobs as a caller may see them."""

from __future__ import annotations

from collections.abc import Iterable

from jjq.api.jobs import Job, topics_of
from jjq.server.auth.guard import NEEDS, Caller


def visible_jobs(caller: Caller, jobs: Iterable[Job]) -> list[Job]:
    """Keep the jobs whose topics the caller may all know of. Others are left out, because even a name can reveal a topic."""
    if caller.can(NEEDS["stats"], None):
        return list(jobs)
    return [job for job in jobs if _is_visible(caller, job)]


def _is_visible(caller: Caller, job: Job) -> bool:
    sources = [source["topic"] for source in job["sources"] if source["topic"] is not None]
    if not all(caller.can(NEEDS["stats"], name) for name in sources):
        return False
    topics = topics_of(job)
    if not all(caller.can(NEEDS["topic.list"], name) for name in topics):
        return False
    return any(caller.can(NEEDS["stats"], name) for name in topics)
