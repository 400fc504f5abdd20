"""Suggestions for misspelled names of options, settings, commands and topics."""

import difflib
import functools
import inspect
from collections.abc import Callable, Collection, Iterable, Sequence

from jjq.errors import Hint

_MAX_LISTED = 5  # names listed when none is close
# A comparison takes about 40 µs. The cap keeps lookups of missing topics fast in large stores.
_MAX_COMPARED = 500

# Names from Kafka, NSQ, Redis, Delta and Unix, mapped to candidates in jjq. The first available candidate wins, and `|`
# joins equally good ones. Comparison ignores case and punctuation.
_SYNONYMS = {
    "since": "start startingtimestamp", "from": "start startingoffsets", "after": "start startingtimestamp",
    "frombeginning": "start startingoffsets", "beginning": "start startingoffsets", "earliest": "start startingoffsets",
    "offset": "start startingoffsets", "offsets": "start startingoffsets", "autooffsetreset": "start startingoffsets",
    "seek": "start startingoffsets", "o": "start output",
    "until": "end endingtimestamp", "to": "end endingoffsets", "before": "end endingtimestamp",
    "bootstrapserver": "broker", "bootstrapservers": "broker", "brokerlist": "broker", "server": "broker", "url": "broker",
    "b": "broker", "host": "host broker", "port": "port flightport|httpport broker", "listen": "host",
    "dir": "store path", "directory": "store path", "datadir": "store path", "data": "store path", "db": "store path",
    "path": "path store", "s": "store", "topic": "topic name", "topics": "topic subscribe", "t": "topic", "table": "topic",
    "group": "subscriber channel name", "groupid": "subscriber channel name", "consumergroup": "subscriber channel name",
    "subscription": "subscriber name", "consumer": "subscriber channel name", "id": "name subscriber",
    "n": "count max", "count": "max", "c": "count columns", "limit": "count max maxoffsetspertrigger", "lines": "count",
    "max": "count", "maxmessages": "count max", "maxrecords": "count max maxoffsetspertrigger", "number": "count", "f": "follow format", "watch": "follow interval", "tail": "follow tail",
    "wait": "timeout follow", "timeoutms": "timeout", "block": "timeout", "p": "partition partitions",
    "fields": "columns column schema addcolumns", "columns": "column schema addcolumns", "select": "columns",
    "schema": "column schemafrom addcolumns", "k": "key", "keyfield": "key keycolumn",
    "key": "keycolumn", "keycol": "keycolumn key", "partitionkey": "keycolumn key", "numpartitions": "partitions", "shards": "partitions",
    "filter": "where", "filters": "where", "predicate": "where", "condition": "where", "parameters": "params",
    "separator": "delimiter", "sep": "delimiter", "out": "output", "outputformat": "output", "pretty": "output",
    "force": "yes", "y": "yes", "ifnotexists": "existok", "retentionms": "retention", "ttl": "retention expires",
    "maxage": "retention", "maxbytes": "retentionbytes", "maxlen": "retentionbytes|retentionsegments", "visibilitytimeout": "acktimeout", "msgtimeout": "acktimeout",
    "retries": "maxattempts", "dlq": "deadletter", "producerid": "writer writerid", "transactionalid": "writer writerid",
    "txnappid": "writerid", "txnversion": "batchid", "epoch": "batch batchid", "batchsize": "batchbytes",
    "maxrecordspertrigger": "maxoffsetspertrigger", "maxrowspertrigger": "maxoffsetspertrigger",
    "ls": "list", "rm": "delete", "remove": "delete", "drop": "delete", "new": "create", "add": "create", "make": "create",
    "truncate": "empty", "purge": "empty", "get": "show describe", "info": "show describe", "consume": "tail", "read": "tail",
    "cat": "tail", "dump": "tail", "export": "tail", "import": "push", "load": "push",
    "produce": "push", "write": "push", "send": "push", "start": "serve", "run": "serve", "doctor": "verify",
    "consoleconsumer": "tail", "consoleproducer": "push", "lag": "list subscriber",
    "reset": "seek", "show": "describe list", "describe": "show list", "set": "alter", "update": "alter", "compact": "maintain", "vacuum": "maintain",
}  # fmt: skip
_MIN_SIMILARITY = 0.7  # difflib ratio: `prot` matches `port` (0.75), but `since` does not match `json`


def find_likely_names(typed_name: str, names: Iterable[str]) -> list[str]:
    """Return the likely intended names, found by normalised spelling, synonym or similarity."""
    available_names = {_normalise_name(name): [name] for name in names}
    names_by_word = {}
    for synonym, choices in _SYNONYMS.items():
        if matches := _first_available_choice(choices, available_names):
            names_by_word[synonym] = matches
    names_by_word.update(available_names)
    word = _normalise_name(typed_name)
    if word in names_by_word:
        return names_by_word[word]
    similar_words = difflib.get_close_matches(word, names_by_word, n=1, cutoff=_MIN_SIMILARITY)
    return names_by_word[similar_words[0]] if similar_words else []


def did_you_mean(given: str, names: Iterable[str], quote: str = "") -> str:
    """Return `did you mean topic?`, or an empty string if nothing is close."""
    matches = find_likely_names(given, names)
    return f"did you mean {join_alternatives([f'{quote}{name}{quote}' for name in matches])}?" if matches else ""


def join_alternatives(names: Sequence[str]) -> str:
    """Join alternatives: `a`, `a or b`, `a, b or c`."""
    return " or ".join([phrase for phrase in (", ".join(names[:-1]), *names[-1:]) if phrase])


def suggest_name(name: str, names: Sequence[str]) -> str:
    """Suggest the closest user-defined name, or list a few. Return an empty string if there are none."""
    candidates = names
    if len(names) > _MAX_COMPARED:
        candidates = [candidate for candidate in names if candidate[:2] == name[:2]][:_MAX_COMPARED]
    close_names = difflib.get_close_matches(name, candidates, 1)
    if close_names:
        return f"did you mean {close_names[0]!r}?"
    suffix = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return f"available: {', '.join(names[:_MAX_LISTED])}{suffix}" if names else ""


def command_line(command: str, *arguments: object) -> str:
    """Format a jjq command for a hint, adding `--` if an argument would be read as an option."""
    words = [str(argument) for argument in arguments]
    separator = ["--"] if any(word.startswith("-") for word in words) else []
    return f"`{' '.join(['jjq', command, *separator, *words])}`"


def check_keywords(public_name: str, names: Iterable[str], known_names: Collection[str]) -> None:
    """Raise a TypeError that suggests a valid keyword if one of `names` is unknown."""
    for name in names:
        if name not in known_names:
            hint = did_you_mean(name, known_names) or f"available: {', '.join(known_names)}"
            raise TypeError(f"{public_name} takes no argument {name!r}; {hint}")


def with_keyword_suggestions[**P, T](public_name: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorate a function, known to users as `public_name`, so that an unknown keyword's TypeError suggests a valid one."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        # `store` is supplied by the Store method that wraps the function.
        known_names = tuple(name for name in inspect.signature(function).parameters if name not in {"self", "store"})

        @functools.wraps(function)
        def wrapper(*arguments: P.args, **kwargs: P.kwargs) -> T:
            check_keywords(public_name, kwargs, known_names)
            return function(*arguments, **kwargs)

        return wrapper

    return decorate


def suggest_keywords[T](*methods: str) -> Callable[[type[T]], type[T]]:
    """Apply `with_keyword_suggestions` to the named methods. It adds overhead, so avoid it on per-record ones."""

    def decorate(kind: type[T]) -> type[T]:
        for name in methods:
            public_name = kind.__name__.removeprefix("Remote") if name == "__init__" else name
            setattr(kind, name, with_keyword_suggestions(public_name)(vars(kind)[name]))
        return kind

    return decorate


def _normalise_name(name: str) -> str:
    return "".join(char for char in name.lower() if char.isalnum()) or name


def _first_available_choice(choices: str, available_names: dict[str, list[str]]) -> list[str]:
    for choice in choices.split():
        if names := [*available_names.get(word, ()) for word in choice.split("|")]:
            return names
    return []


def add_key_hint(topic: str) -> Hint:
    """Return the advice for a call that needs a keyed topic."""
    command = f"to add a key, run `jjq topic alter {topic} --key COLUMN`"
    return Hint(f'to add a key, call store.alter_topic({topic!r}, key="COLUMN")', command, command, command)
