"""The test tiers: a pytest plugin, and helpers that give a test its size.

The markers of a case give it one tier, and a run includes the tiers above its own:

| Tier         | Markers              |
|--------------|----------------------|
| `--fast`     | none                 |
| `--core`     | `core`               |
| `--extended` | `slow`, `spark`      |
| `--all`      | `exhaustive`, `soak` |

`./run test` selects `--core`, and pytest's own default is `--extended`. `sampled` and the shares of repeated backends
only add markers. They go by the name and cases of a test, so a case has the same tier in every run.
A test selected by its node ID runs in any tier, as do tests selected with `-m exhaustive` or `-m soak`, and the failures
that `--lf` repeats.

Only `--all` changes what a test does: it has larger sizes, and a new seed unless `--sample-seed` gives one.
"""

import hashlib
import random
import re
import zlib
from collections import Counter
from collections.abc import Generator, Iterable
from typing import Any

import pytest

QUICK_TIERS = ("fast", "core")
TIERS = (*QUICK_TIERS, "extended", "all")
ONLY_IN_ALL = frozenset({"exhaustive", "soak"})
SERVER_FIXTURES = frozenset({"postgres", "minio", "azurite"})
# The shares of the tests of every backend that CI repeats on a shared store and through a broker.
SHARED_SHARE = 0.03
BROKER_SHARE = 0.25
QUICK_BROKER_SHARE = 0.08  # the part of BROKER_SHARE that `--fast` runs
# A test belongs to the first part that has a prefix of its path below `tests/`.
PARTS = {
    "jobs": ("jobs/", *(f"spark/test_{name}" for name in ("jobs", "ingest", "cdc", "demo", "notebooks", "docs"))),
    "deployment": ("deployment/", "cluster/", *(f"spark/test_{name}" for name in ("hosts", "cluster", "deploy"))),
    "catalog": ("spark/test_catalog",),
    "spark": ("spark/", "connector/"),
    "compat": ("compat/",),
    "broker": ("server/", "client/", "pipes/"),
    "durability": ("crash/", "property/", "log/"),
    "storage": ("storage/", "shared/", "cold/", "system/"),
    "library": ("",),
}

_tier = "extended"
_long_soak = False


def is_quick() -> bool:
    """Whether this run leaves out the slow tests."""
    return _tier in QUICK_TIERS


def by_tier[T](*, default: T, full: T) -> T:
    """Return the size of a test. `full` is for `--all`."""
    return full if _tier == "all" else default


def by_soak[T](*, default: T, long: T) -> T:
    """Return the size of a soak test. `long` is for `--long-soak`."""
    return long if _long_soak else default


def sample[T](cases: Iterable[T], count: int) -> list[T]:
    """Return a fixed `count` of the cases in their order, with the first and the last; all under `--all`."""
    cases = list(cases)
    count = max(2, by_tier(default=count, full=len(cases)))
    if count >= len(cases):
        return cases
    middle = random.Random(0).sample(range(1, len(cases) - 1), count - 2)
    return [cases[index] for index in (0, *sorted(middle), -1)]


def backend_case(metafunc: pytest.Metafunc, backend: str, share: float, quick_share: float = 0) -> Any:
    """Return the parameter that repeats a test on another backend.

    CI runs it for `share` of the tests, and `--fast` for `quick_share`. The name of a test decides whether it is one.
    """
    if any(backend in marker.args for marker in metafunc.definition.iter_markers("always_on")):
        share = 1
    position = zlib.crc32(f"{backend} {metafunc.function.__name__}".encode()) / 2**32
    if position < quick_share:
        return backend
    return pytest.param(backend, marks=pytest.mark.slow if position < share else pytest.mark.exhaustive)


def broker_case(metafunc: pytest.Metafunc) -> Any:
    return backend_case(metafunc, "broker", BROKER_SHARE, QUICK_BROKER_SHARE)


def shared_store_case(metafunc: pytest.Metafunc) -> Any:
    return backend_case(metafunc, "shared", SHARED_SHARE)


def tier_of(case: pytest.Item) -> str:
    """Return the first tier that runs a case."""
    markers = _marker_names(case)
    if markers & ONLY_IN_ALL:
        return "all"
    if "core" in markers:
        return "core"
    return "extended" if "slow" in markers else "fast"


def part_of(node_id: str) -> str:
    return next(name for name, prefixes in PARTS.items() if node_id.removeprefix("tests/").startswith(prefixes))


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("test tiers")
    group.addoption("--fast", action="store_true", help="run only the quick tests, which need no Java")
    group.addoption("--core", action="store_true", help="run the quick tests and those marked `core`")
    group.addoption("--extended", action="store_true", help="also run the slow tests; this is the default")
    group.addoption("--all", action="store_true", help="run every test and every case of each sweep")
    group.addoption("--long-soak", action="store_true", help="run the selected soak tests for hours")
    group.addoption("--sample-seed", type=int, help="seed for random test data (default: 0, or a new one with --all)")
    group.addoption("--part", action="append", choices=PARTS, help="run only this part of the tier; can be repeated")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    global _tier, _long_soak
    chosen = [name for name in TIERS if config.getoption(name)]
    if len(chosen) > 1:
        raise pytest.UsageError(f"--{chosen[0]} and --{chosen[1]} cannot be combined")
    _tier = chosen[0] if chosen else "extended"
    _long_soak = config.option.long_soak
    if hasattr(config, "workerinput"):
        config.option.sample_seed = config.workerinput["sample_seed"]
    elif config.option.sample_seed is None:
        config.option.sample_seed = by_tier(default=0, full=random.randrange(1, 10**9))
    if _tier == "all" and config.getoption("hypothesis_seed", None) is None:
        config.option.hypothesis_seed = config.option.sample_seed


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Give every process of pytest-xdist the same seed."""
    node.workerinput["sample_seed"] = node.config.option.sample_seed


def pytest_report_header(config: pytest.Config) -> str:
    return f"tier: {_tier}, --sample-seed={config.option.sample_seed}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if _tier == "all" and exitstatus == pytest.ExitCode.TESTS_FAILED:
        terminalreporter.line(f"To repeat this run, pass --all --sample-seed={config.option.sample_seed}")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Complete the markers of a test. This hook gets all of its cases, whichever of them the run selects."""
    collected = yield
    if isinstance(collected, list) and collected and isinstance(collected[0], pytest.Function):
        _add_implied_markers(collected)
        if marker := collected[0].get_closest_marker("sampled"):
            _mark_unsampled_cases(collected, *marker.args, **marker.kwargs)
    return collected


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tiers = TIERS[: TIERS.index(_tier) + 1]
    parts = config.option.part
    requested_markers = ONLY_IN_ALL.intersection(re.findall(r"\w+", config.option.markexpr))
    named_files = {(config.invocation_params.dir / arg.split("::")[0]).resolve() for arg in config.args if "::" in arg}
    failed = config.cache.get("cache/lastfailed", {}) if config.getoption("lf", False) else {}

    def is_selected(item: pytest.Item) -> bool:
        if item.path in named_files or item.nodeid in failed:
            return True
        # pytest would run every test if the failed ones are gone. A file is listed if its import failed.
        if failed and item.nodeid.partition("::")[0] not in failed:
            return False
        if parts and part_of(item.nodeid) not in parts:
            return False
        return tier_of(item) in tiers or any(map(item.get_closest_marker, requested_markers))

    selected = set(filter(is_selected, items))
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]


def _marker_names(case: pytest.Item) -> set[str]:
    return {marker.name for marker in case.iter_markers()}


def _add_implied_markers(cases: list[pytest.Function]) -> None:
    for case in cases:
        if case.nodeid.startswith("tests/spark/"):
            case.add_marker(pytest.mark.spark)
        if case.get_closest_marker("spark") or not SERVER_FIXTURES.isdisjoint(case.fixturenames):
            case.add_marker(pytest.mark.slow)


def _mark_unsampled_cases(
    cases: list[pytest.Function], count: int | None = None, *, fast: int | None = None, each: str | None = None
) -> None:
    """Apply `sampled`: leave `count` cases in CI and `fast` of them in `--fast`, and mark the others.

    Without a number, there is no limit. Every value of the parameter named by `each` gets a case, even beyond both.
    """
    if not hasattr(cases[0], "callspec"):  # a module's marker also reaches its tests without parameters
        return
    tiers = {case: tier_of(case) for case in cases}
    candidates = sorted((case for case in cases if tiers[case] != "all"), key=_shuffled_position)
    quick_cases = [case for case in candidates if tiers[case] == "fast"]
    core_cases = [case for case in candidates if tiers[case] == "core"]

    # The quicker tiers choose first, so that the cases of a slow backend cannot take all of their places.
    chosen: list[pytest.Function] = []
    if fast is None:
        _extend_sample(chosen, quick_cases, 1, None)
    else:
        _extend_sample(chosen, quick_cases, fast, each)
        for case in set(quick_cases).difference(chosen):
            case.add_marker(pytest.mark.slow)
    if count is not None:
        _extend_sample(chosen, core_cases, count, each)
        _extend_sample(chosen, candidates, count, each)
        for case in set(candidates).difference(chosen):
            case.add_marker(pytest.mark.exhaustive)


def _shuffled_position(case: pytest.Function) -> bytes:
    """Ignores the file, and the order of the parameters, which depends on the paths that pytest was given."""
    return hashlib.sha256(repr([case.originalname, sorted(case.callspec.id.split("-"))]).encode()).digest()


def _parameter_values(case: pytest.Function) -> list[tuple[str, object]]:
    """Return each parameter's name and value. An object may be unhashable, so its identity stands for it."""
    parameters = case.callspec.params.items()
    return [(name, value if isinstance(value, str | int | float) else id(value)) for name, value in parameters]


def _extend_sample(
    chosen: list[pytest.Function], candidates: list[pytest.Function], count: int, each: str | None
) -> None:
    """Add candidates until `count` cases are chosen, preferring the parameter values that were used least so far."""
    values = {case: _parameter_values(case) for case in (*chosen, *candidates)}
    uses = Counter(value for case in chosen for value in values[case])
    remaining = [case for case in candidates if case not in chosen]
    covered = [case.callspec.params[each] for case in chosen] if each else []
    uncovered = [case for case in remaining if case.callspec.params[each] not in covered] if each else []
    while uncovered or (remaining and len(chosen) < count):
        best = min(uncovered or remaining, key=lambda case: sum(uses[value] for value in values[case]))
        chosen.append(best)
        remaining.remove(best)
        uses.update(values[best])
        uncovered = [case for case in uncovered if case.callspec.params[each] != best.callspec.params[each]]
