"""The statements that have ended, so that no commit will take any more of their files; see `plans/statements.py`."""

from jjq.catalog.rows import Driver
from jjq.errors import StagedFileMissing

_REMEMBERED_US = 6 * 3_600_000_000  # far longer than an attempt outlives its statement


def record_end(driver: Driver, statement_id: str) -> None:
    driver.scoped(f"statement {statement_id}").run("end_statement", durable=False, id=statement_id, now=driver.now_us())


def has_ended(driver: Driver, statement_id: str) -> bool:
    return driver.row("ended_statement", id=statement_id) is not None


def check_running(driver: Driver, statement_id: str | None) -> None:
    """Fails an attempt that has outlived its statement. Call it after creating a file, which the end may have missed."""
    if statement_id is not None and has_ended(driver, statement_id):
        raise StagedFileMissing("this attempt's statement has already ended, so its files were removed")


def forget_old(driver: Driver, now: int) -> None:
    """Forgets the statements that ended long ago. Call it only after a search for their files."""
    driver.scoped("ended statements").run("drop_ended_statements", durable=False, before=now - _REMEMBERED_US)
