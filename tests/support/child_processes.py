"""A `multiprocessing` context whose children inherit nothing from the test, and need not import jjq again."""

import multiprocessing

from jjq.backends import preload

# One fork server serves the whole run. It imports this module, pandas, which pyarrow looks for, and pytest.
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload([__name__, "pandas", "pytest"])
preload("directory")
