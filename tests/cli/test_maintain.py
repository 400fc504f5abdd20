"""The options of `jjq maintain`."""

import pytest

import jjq
from tests.support.maintenance import needs_sealing

pytestmark = pytest.mark.embedded


def test_replaced_files_stay_for_the_given_grace_period(cli):
    with jjq.open(cli.store, maintenance=False) as store:
        needs_sealing(store, "t")
    first = cli.json("maintain", "--grace", "4min")
    assert (first["compacted"] > 0, first["removed"]) == (True, 0)
    assert cli.json("maintain", "--grace", "0")["removed"] >= first["compacted"]


@pytest.mark.parametrize("options", ["--grace soon", "--grace=-1s"])
def test_invalid_options_are_refused(cli, options):
    cli.error("maintain", *options.split(), code=2)
