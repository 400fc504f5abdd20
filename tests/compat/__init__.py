"""Checks that programs of the last release, and stored data of every release, keep working.

`harness.RELEASES` lists the releases. `recorded/VERSION/` has the stores, backups and checkpoints that each one wrote,
and in `store.json` what it read from its own store.

CI opens the main stores of every release, and each other fixture from its first release and the last; see `cases.py`.
The tests of checkpoints share two JVMs, `plain_spark` and `registered_spark`.

A probe in `probes/` uses one public interface and returns what it observed. `record.py` runs the probes against the last
release and saves the results beside its fixtures. The tests run the same probes against this checkout and compare.
Additions and reworded messages pass. Removed names and changed values fail. So do a new form of an HTTP value, such
as a cursor, and a new event in a stream. `intended_changes.py` lists the exceptions, each with its upgrade step.

To pin more behaviour, add a step to a probe and run `python -m tests.compat.record VERSION NAME`. Probes must run on
the last release, so they use only its module paths. Do not edit the recordings by hand.

To let a release write a store or a checkpoint during a test, use `V0_18.python(...)`.
"""
