"""Changes a topic at an exact point within another call, as a concurrent process could."""


def change_before(monkeypatch, owner, method, change, values):
    """Call `change` with the next of `values` before each call of a method. Returns the list of the unused values.

    Calls of the method that `change` itself makes are not affected.
    """
    original = getattr(owner, method)
    unused = list(values)
    is_changing = False

    def change_and_call(*arguments, **options):
        nonlocal is_changing
        if unused and not is_changing:
            is_changing = True
            change(unused.pop(0))
            is_changing = False
        return original(*arguments, **options)

    monkeypatch.setattr(owner, method, change_and_call)
    return unused


def erase_before(monkeypatch, owner, method, store, conditions):
    """Like `change_before`. Each change deletes rows of the topic `t`, and erases the topic that this replaces."""

    def erase(condition):
        store.delete_rows("t", condition)
        store.erase_replaced("t")

    return change_before(monkeypatch, owner, method, erase, conditions)
