"""Records a release: `python -m tests.compat.record VERSION [NAME...]`. Without names, it writes every JSON recording.

Fixtures are written only when named, such as `store.tar.xz` or `checkpoint.tar.xz` (needs Java). Record `store` and
`spark_options` afterwards, because they contain the fixtures' IDs. Only the last release has probes to record.
"""

import json
import pkgutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.compat import recordings
from tests.compat.harness import LATEST, Release, release_named, run_python

FIXTURES = {
    f"{name}.tar.xz": f"{'checkpoint_fixtures' if 'checkpoint' in name else 'fixtures'}:write_{name}"
    for name in (
        *("store", "checkpoint", "cold_store", "widened_topic", "shared_store"),
        *("batches_checkpoints", "keyed_store", "keyed_shared_store", "packed_store"),
        *("table_store", "table_shared_store", "catalog_checkpoint"),
        *("corrected_store", "corrected_shared_store", "txn_checkpoint", "backups"),
        *("ordered_checkpoint", "feed_checkpoint", "mirrored_store", "mirrored_shared_store"),
        *("reloaded_store", "reloaded_shared_store", "spark_4_0_checkpoint"),
        *("versioned_store", "versioned_shared_store"),
        *("kept_store", "kept_shared_store"),
        *("continued_store", "continued_shared_store", "transaction_store", "transaction_shared_store"),
        *("feed_store", "feed_shared_store", "commits_checkpoint"),
        *("lake_store", "lake_shared_store"),
        *("backdated_store", "backdated_shared_store", "resumed_checkpoint"),
        *("partitioned_checkpoint", "rewound_checkpoint"),
        *("json_store", "json_shared_store", "revived_store", "revived_shared_store"),
        *("added_key_store", "added_key_shared_store", "counted_store", "counted_shared_store"),
        *("partition_by_checkpoints", "further_column_checkpoint", "failed_start_checkpoints"),
        *("corrected_feed_store", "corrected_feed_shared_store", "corrected_checkpoints", "bitmap_store"),
        *("aliased_store", "aliased_shared_store", "erasure_store", "erasure_shared_store", "owned_transaction_store"),
    )
}
# Saved exactly as observed.
LISTINGS = {
    "names": "probes.names:names",
    "members": "probes.names:members",
    "errors": "probes.names:errors",
    "loggers": "probes.names:loggers",
    "pickles": "probes.names:pickles",
    "cli_flags": "probes.cli:flags",
    "cli_load_tests": "probes.cli:load_tests",
    "http_routes": "probes.http:routes",
    "flight_actions": "probes.flight:actions",
}
# Run twice and saved as a pattern.
SCENARIOS = {
    "embedded": "probes.library:embedded",
    "remote": "probes.library:remote",
    "cli": "probes.cli:observe",
    "http": "probes.http:observe",
    "streams": "probes.streams:observe",
    "flight": "probes.flight:observe",
    "spark_options": "probes.connector:observe",
    "store": "probes.store:observe",
    "shared": "probes.shared:with_own_servers",
}
# Appended to the exported source, so that Spark's workers also keep this machine's identity out of the fixtures.
NEUTRAL_IDENTITY = """
host = lambda: "recorder"
boot_id = lambda: "00000000-0000-4000-8000-000000000000"
"""
IDENTITY_MODULES = ("base/clock.py", "system/platform.py")


def run(function: str, *arguments: Release) -> Any:
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch, "work")
        directory.mkdir()
        return json.loads(json.dumps(pkgutil.resolve_name(f"tests.compat.{function}")(directory, *arguments)))


def record(version: str, name: str) -> None:
    release = release_named(version)
    if name in FIXTURES:
        run(FIXTURES[name], release)
    elif name in LISTINGS:
        recordings.save(release, name, run(LISTINGS[name]))
    else:
        recordings.save(release, name, recordings.pattern(*(run(SCENARIOS[name]) for _ in range(2))))


def main(version: str, *names: str) -> None:
    release = release_named(version)
    names = names or (*LISTINGS, *SCENARIOS)
    if release != LATEST and not FIXTURES.keys() >= set(names):
        sys.exit(f"only {LATEST} has probes to record; for {release}, name fixtures")
    release.recorded.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        env = release.export(Path(scratch))
        for module in filter(Path.exists, (Path(scratch, "broker/jjq", each) for each in IDENTITY_MODULES)):
            module.write_text(module.read_text(encoding="utf-8") + NEUTRAL_IDENTITY, encoding="utf-8")
        run_python("-m", "compileall", "-q", scratch)  # Spark gives a worker only seconds to start.
        for name in names:
            run_python("-c", f"from tests.compat.record import record; record({version!r}, {name!r})", env=env)
            print(f"recorded {name}")


if __name__ == "__main__":
    main(*sys.argv[1:])
