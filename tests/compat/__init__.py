"""Checks that programs and data from every release keep working. `harness.RELEASES` lists the releases.

A probe in `probes/` uses one public interface and returns what it observed. `record.py` runs the probes against a
release and saves the results in `recorded/VERSION/`. The tests run the same probes against this checkout and compare.
Additions and reworded messages pass. Removed names and changed values fail. So do a new form of an HTTP value, such
as a cursor, and a new event in a stream; `recordings.EXCEPTIONS` lists those that a release did make.

To pin more behaviour, add a step to a probe and run `python -m tests.compat.record VERSION NAME`. Probes must run on
the releases, so they use only released module paths. Steps that need a later release come last, so that one run can be
compared with every recording. Do not edit the recordings by hand.

To run a release beside this checkout, use `V0_2.python(...)` for a program and `broker(store, release=V0_2)` for a
broker, as `test_shared_store.py` does.
"""
