"""The brokers that a client knows: those in its URL, and those that the cluster announces."""

import contextlib
import random
import threading
import time
import weakref
from dataclasses import replace
from typing import Any
lazy import ctypes

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.client.address import Address, broker_error_of
from jjq.client.greenlets import call_blocking
from jjq.errors import InvalidArgument, ProtocolMismatch

_AVOID_S = 60.0  # how long reads bypass a broker that failed
_CONSUMER_CALLS = 64  # on one connection. Proxies allow 100 or 128 calls, and the others must remain for pushes
_PUSH_CALLS = 24  # append streams stay open between pushes, so further ones count as consumers' calls
_SPARE_ATTEMPTS = 10  # to reach the same broker through a load balancer
_SPARE_PAUSE_S = 10.0  # after they have failed


class BrokerLink(flight.FlightClient):  # type: ignore[misc] # pyarrow has no types
    """A Flight client of one broker, with the session that its requests name."""

    def __init__(self, address: Address, options: dict[str, Any]) -> None:
        super().__init__(f"grpc{'+tls' if address.tls else ''}://{address.host}:{address.port}", **options)
        self.address = address
        self._options = options
        self.session = ""
        self.consumer_calls: weakref.WeakSet[object] = weakref.WeakSet()
        self.push_calls: weakref.WeakSet[object] = weakref.WeakSet()
        self._spares: list[BrokerLink] = []
        self._no_spare_until = 0.0
        self._spares_lock = threading.Lock()

    def action(self, name: str, body: dict[str, Any], options: flight.FlightCallOptions) -> Any:
        return self._call_action(flight.Action(name, wire.encode_action(body)), options)

    def hello(self, options: flight.FlightCallOptions) -> dict[str, Any]:
        """Returns the broker's description of itself. Fails as a refused request does if it has another protocol."""
        reply: dict[str, Any] = self._call_action(flight.Action("hello", b"{}"), options)  # every release answers this
        if reply["protocol"] != wire.PROTOCOL:
            refusal = {
                "code": ProtocolMismatch.code,
                "protocol": reply["protocol"],
                "version": reply["version"],
                "url": str(self.address),
            }
            raise flight.FlightServerError("the broker has another protocol", extra_info=wire.encode(refusal))
        return reply

    def _call_action(self, request: flight.Action, options: flight.FlightCallOptions) -> Any:
        return wire.decode(call_blocking(lambda: list(self.do_action(request, options)))[0].body)

    def get_flight_info(self, descriptor: flight.FlightDescriptor, options: flight.FlightCallOptions) -> Any:
        return call_blocking(super().get_flight_info, descriptor, options)

    def do_get(self, ticket: flight.Ticket, options: flight.FlightCallOptions) -> Any:
        return call_blocking(super().do_get, ticket, options)

    def link_for_push(self, call: object, options: flight.FlightCallOptions) -> BrokerLink:
        """Returns the link for an append stream; see `link_for_consumer`.

        The first streams have reserved room on this link, so that they never wait for a connection.
        """
        if len(self.push_calls) >= _PUSH_CALLS:
            return self.link_for_consumer(call, options)
        self.push_calls.add(call)
        return self

    def link_for_consumer(self, call: object, options: flight.FlightCallOptions) -> BrokerLink:
        """Returns this link for a consumer's long call, or another connection to its broker if this one has many calls.

        The call counts until it is collected, or removed from that link's `consumer_calls`. `options` are for `hello`.
        """
        with self._spares_lock:
            free_links = (link for link in (self, *self._spares) if len(link.consumer_calls) < _CONSUMER_CALLS)
            link = next(free_links, None) or self._add_spare(options)
            link.consumer_calls.add(call)
            return link

    def _add_spare(self, options: flight.FlightCallOptions) -> BrokerLink:
        """Opens another connection to the broker that has this link's session. Returns this link if that fails."""
        if time.monotonic() >= self._no_spare_until:
            with contextlib.suppress(flight.FlightError, pa.ArrowException, OSError):
                # Only in a cluster does a session ID have the form "broker:random".
                broker, is_bound, _ = self.session.partition(":")
                # A load balancer may connect to another broker, so try several times.
                for spare in (BrokerLink(self.address, self._options) for _ in range(_SPARE_ATTEMPTS)):
                    if not is_bound or spare.hello(options)["broker"] == broker:
                        self._spares.append(spare)
                        return spare
            self._no_spare_until = time.monotonic() + _SPARE_PAUSE_S
        return self


def leak(grpc_object: object) -> None:
    """Leaks a gRPC object. In a forked child, its destructor would wait for threads that do not exist."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(grpc_object))


class KnownBrokers:
    """Chooses brokers. Thread-safe, except that only one thread at a time may call `connect`."""

    def __init__(self, seeds: list[Address], options: dict[str, Any]) -> None:
        self._seeds = seeds
        self._options = options
        self._current_address = seeds[0] if len(seeds) == 1 else None
        self._store_id: str | None = None
        self._announced_addresses: dict[str, Address] = {}  # by advertised URL
        self._peers: dict[str, BrokerLink] = {}
        self._avoided_until: dict[str, float] = {}
        self.clustered = False  # only brokers of a shared store recognise each other's requests

    def __str__(self) -> str:
        return ",".join([str(self._seeds[0]), *(f"{seed.host}:{seed.port}" for seed in self._seeds[1:])])

    def create_link(self, address: Address) -> BrokerLink:
        return BrokerLink(address, self._options)

    def record_first_broker(self, address: Address, hello: dict[str, Any]) -> None:
        """Records the first broker that replied. All later ones must serve the same store."""
        self._current_address, self._store_id, self.clustered = address, hello["store"], "cluster" in hello
        self.update_cluster(address, hello)

    def update_cluster(self, source: Address, reply: dict[str, Any]) -> bool:
        """Updates the known brokers from a reply of the broker at `source`.

        Returns False if the reply's list of brokers is empty, which means that its sender has lost the database.
        """
        addresses = {}
        for url in reply.get("cluster", ()):
            with contextlib.suppress(InvalidArgument):
                address = replace(Address.parse(url), tls=source.tls)  # never downgrade the connection
                if source.is_loopback or not address.is_loopback:  # another machine's loopback is not ours
                    addresses[url] = address
        if addresses:
            self._announced_addresses = addresses
            for url in set(self._peers) - set(addresses):
                self._peers.pop(url, None)
        return reply.get("cluster") != []

    def connect(self, options: flight.FlightCallOptions) -> tuple[BrokerLink, str | None]:
        """Returns a link to a usable broker and that broker's ID. Raises a Flight error if no broker is usable.

        The ID is None on the first connection and outside a cluster. The current broker is tried first, because it may
        still have the session. The other brokers are tried in random order, to share the load.
        """
        if self._current_address is not None and not self.clustered:
            return self.create_link(self._current_address), None
        other_addresses = list({*self._announced_addresses.values(), *self._seeds} - {self._current_address})
        random.SystemRandom().shuffle(other_addresses)
        failure: Exception = flight.FlightUnavailableError("no broker serves this store and reaches its database")
        for address in filter(None, [self._current_address, *other_addresses]):
            link = self.create_link(address)
            try:
                hello = link.hello(options)
            except (flight.FlightError, pa.ArrowException, OSError) as error:
                # Keep an error that a broker sent, such as a refused token, in preference to a connection failure.
                failure = failure if broker_error_of(failure) else error
                continue
            if self._store_id is None and self.update_cluster(address, hello):
                return link, None
            if hello["store"] == self._store_id and "cluster" in hello and self.update_cluster(address, hello):
                self._current_address = address
                return link, hello["broker"]
        raise failure

    @property
    def has_peers(self) -> bool:
        return len(self._announced_addresses) > 1

    def peer(self, url: str | None) -> BrokerLink | None:
        """A link for reading from an announced broker, or None if it is unknown or has failed recently."""
        address = self._announced_addresses.get(url or "")
        if url is None or address is None or time.monotonic() < self._avoided_until.get(url, 0.0):
            return None
        return self._peers.get(url) or self._peers.setdefault(url, self.create_link(address))

    def avoid(self, url: str) -> None:
        self._peers.pop(url, None)
        self._avoided_until[url] = time.monotonic() + _AVOID_S

    def close(self) -> None:
        self._peers.clear()
