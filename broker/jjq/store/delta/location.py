"""Where a Delta table is: jjq's URLs as the options of `deltalake`, and direct access to its files."""

import contextlib
import io
import os
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import pyarrow as pa
from deltalake.exceptions import CommitFailedError, DeltaError

from jjq.base import filesystem
from jjq.base.checks import reject_tilde, short_repr
from jjq.errors import CommitConflict, InvalidArgument, ObjectStoreUnavailable, StoreError
from jjq.loading.delta_folder import LOG, LocalFolder, check_path
from jjq.storage.bucket import aws, object_url
from jjq.storage.bucket.object_client import Fetch, ObjectClient

_EMULATOR = "AZURITE_BLOB_STORAGE_URL"
_DELETERS = 16
_WHOLE_READ_BYTES = 1 << 20


class _RangeReader(io.RawIOBase):
    """An object in a bucket as a file, of which each read is one request."""

    def __init__(self, size: int, fetch: Fetch) -> None:
        self._size = size
        self._fetch = fetch
        self._position = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        reference_positions = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}
        self._position = reference_positions[whence] + offset
        return self._position

    def read(self, size: int = -1) -> bytes:
        remaining_bytes = self._size - self._position
        length = remaining_bytes if size < 0 else min(size, remaining_bytes)
        if length <= 0:
            return b""
        data = bytes(self._fetch(self._position, length))
        self._position += len(data)
        return data


class DeltaLocation:
    """A folder or a bucket's prefix. `uri` and `options` are for `deltalake`."""

    def __init__(self, path_or_url: object) -> None:
        text = os.fspath(path_or_url) if isinstance(path_or_url, (str, os.PathLike)) else None
        if not text or not isinstance(text, str):
            raise InvalidArgument(f"a Delta table needs a folder or a URL, not {short_repr(path_or_url)}")
        if ":/" not in text:
            text = os.path.abspath(reject_tilde(text))
        url = object_url.check_url(text)
        self.folder = object_url.local_path(url)
        self._client = ObjectClient(url)
        self.uri = url.partition("?")[0]
        self.name = str(self.folder or self.uri)
        self.options: dict[str, str] = {}
        check_path(self.folder.resolve().as_posix() if self.folder else unquote(self.uri))
        with self.translate_errors():
            if self.folder is None:
                self._translate_url(url)
            elif filesystem.is_file(self.folder):
                raise InvalidArgument(
                    f"{self.name} is a file, and a Delta table needs a folder; choose another location"
                )

    def _translate_url(self, url: str) -> None:
        """Set `uri` and `options` from the URL of a bucket."""
        url_parts = urlsplit(url)
        url_options = dict(parse_qsl(url_parts.query))
        if url_parts.scheme == "s3":
            self.options = _s3_options(url_parts.netloc, url_options)
        elif url_parts.scheme in ("gs", "gcs"):
            self.uri = f"gs://{url_parts.netloc}{url_parts.path}"
        elif url_parts.scheme in ("abfs", "abfss"):
            names = {"AZURE_STORAGE_KEY": "account_key", "AZURE_STORAGE_SAS_TOKEN": "sas_token"}
            self.options = {
                name: os.environ[variable].strip() for variable, name in names.items() if os.getenv(variable)
            }
            if url_parts.port:  # an emulator, as account@host:port/container/path
                scheme = "http" if url_options.pop("enable_tls", "") in ("false", "0") else "https"
                account, _, host = url_parts.netloc.rpartition("@")
                if os.getenv(_EMULATOR) != f"{scheme}://{host}":  # `deltalake` takes its address only from there
                    raise InvalidArgument(f"for a Delta table in Azure's emulator, set {_EMULATOR}={scheme}://{host}")
                self.uri = f"az:/{url_parts.path}"
                self.options |= {"account_name": account, "use_emulator": "true"}
            elif not url_parts.username:  # account.dfs.core.windows.net/container/path
                container, _, path = url_parts.path[1:].partition("/")
                self.uri = f"abfss://{container}@{url_parts.netloc}/{path}"
        if url_options:
            raise InvalidArgument(f"a Delta table cannot use the URL option {min(url_options)}; remove it")
        if url_parts.scheme == "s3" and "aws_region" not in self.options:
            self.options["aws_region"] = object_url.connect(url)[0].region

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Turns the failures of `deltalake` and of the file system into jjq's errors."""
        try:
            yield
        except Exception as error:
            # `deltalake` raises some of its failures as a plain Exception.
            if not isinstance(error, (OSError, DeltaError, pa.ArrowException)) and type(error) is not Exception:
                raise
            cause = self.describe(error)
            if "Unsupported table features" in cause or "append-only" in cause:  # no later attempt would succeed
                raise self.changed_settings_error(cause) from error
            if isinstance(error, CommitFailedError) or "already exists" in cause:
                raise CommitConflict(f"another writer committed to {self.name} first ({cause}); run again") from error
            error_class = StoreError if self.folder else ObjectStoreUnavailable
            details = {"operation": "export", "path": self.name, "errno": getattr(error, "errno", None)}
            raise error_class(f"cannot update the Delta table {self.name}: {cause}", **details) from error

    def changed_settings_error(self, cause: str) -> InvalidArgument:
        return InvalidArgument(
            f"another program has changed the settings of the Delta table {self.name} ({cause}); undo that, "
            "or export to an empty location"
        )

    def describe(self, error: Exception) -> str:
        return object_url.without_secrets(" ".join(str(error).split()))

    def enclosing_store(self) -> Path | None:
        """Return the directory of the store that contains this folder, if there is one."""
        if self.folder is not None:
            with self.translate_errors():
                for parent in self.folder.resolve().parents:
                    if filesystem.is_file(parent / "jjq.json"):
                        return parent
        return None

    def log_entries(self) -> set[str]:
        return set(self._client.list(f"{self._client.connect()}/{LOG}"))

    def open(self, path: str) -> pa.NativeFile:
        """Open a file for reading. `path` is relative to the table or, in the log of a shallow clone, a full URL."""
        if self.folder is not None:
            return LocalFolder(self.folder).open(path)
        root = self._client.connect()
        _, is_url, in_bucket = path.partition("://")
        size, fetch = self._client.open(in_bucket if is_url else f"{root}/{path}")
        if size <= _WHOLE_READ_BYTES:
            return pa.BufferReader(fetch(0, size))
        return pa.PythonFile(_RangeReader(size, fetch), "r")

    def entries(self) -> set[str]:
        """The names at the top level."""
        return set(self._client.list(self._client.connect()))

    def replace(self, path: str, data: bytes | pa.Buffer) -> None:
        self._client.replace(f"{self._client.connect()}/{path}", data)

    def write(self, path: str, data: pa.Buffer) -> None:
        self._client.write(f"{self._client.connect()}/{path}", [data])

    def create_commit(self, path: str, data: bytes) -> None:
        """Write a file of the log atomically. Raises CommitFailedError if it exists."""
        try:
            if self.folder is None:
                self._create_object(path, data)
            else:
                _create_file(self.folder / path, data)
        except FileExistsError:
            raise CommitFailedError(f"{path} already exists") from None

    def _create_object(self, path: str, data: bytes) -> None:
        """Create an object in the bucket, or raise FileExistsError if it exists.

        pyarrow has no conditional write, so this uses `obstore`, which takes the same options as `deltalake`.
        """
        try:
            from obstore import exceptions, store  # noqa: PLC0415
        except ImportError:
            raise InvalidArgument(
                f'updating {self.name} needs the package obstore; in a checkout, run pip install ".[delta]"'
            ) from None
        config: Any = dict(self.options)
        if self.uri.startswith("s3:"):  # `obstore` reads no profiles
            config |= aws.profile_credentials()
        client_options: Any = {name: config.pop(name) for name in ("timeout", "connect_timeout") if name in config}
        if config.pop("aws_allow_http", None):
            client_options["allow_http"] = True
        try:
            bucket = store.from_url(self.uri, config=config, client_options=client_options)
            bucket.put(path, data, mode="create")
        except exceptions.AlreadyExistsError:
            raise FileExistsError(path) from None
        except exceptions.BaseError as error:
            cause = str(error).partition("\n\nDebug source")[0]
            raise OSError(cause) from error

    def delete(self, paths: Sequence[str]) -> None:
        root = self._client.connect()
        with ThreadPoolExecutor(1 if self.folder else _DELETERS) as pool:
            list(pool.map(self._client.delete, [f"{root}/{path}" for path in paths]))
        if self.folder:
            for parent in {(self.folder / path).parent for path in paths} - {self.folder}:
                with contextlib.suppress(OSError):  # it has other files
                    parent.rmdir()

    def remove_empty_partitions(self, before: float) -> None:
        """Remove the empty partition folders that last changed before the Unix time `before`.

        Another engine's vacuum leaves such folders, and their names contain partition values that may have been erased.
        """
        if self.folder:
            for path in filesystem.entries(self.folder, "*=*"):
                with contextlib.suppress(OSError):  # it has files
                    if path.stat().st_mtime < before:
                        path.rmdir()

    def unfinished_files(self, before: float) -> Iterator[str]:
        """Yield the local temporary files from before a time. `deltalake` never lists them, so a vacuum leaves them."""
        if self.folder:
            for path in filesystem.descendants(self.folder):
                with contextlib.suppress(FileNotFoundError):
                    if path.match("*#[0-9]*") and path.stat().st_mtime < before:
                        yield path.relative_to(self.folder).as_posix()


def _create_file(path: Path, data: bytes) -> None:
    temp_path = path.with_name(f"{path.name}#{uuid.uuid4().int}")  # named like the temporary files of `deltalake`
    try:
        temp_path.write_bytes(data)
        os.link(temp_path, path)
    finally:
        temp_path.unlink(missing_ok=True)


def _s3_options(bucket: str, url_options: dict[str, str]) -> dict[str, str]:
    """Translate the options of an S3 URL for `deltalake`, and remove the translated ones from `url_options`."""
    names = {"connect_timeout": "connect_timeout", "request_timeout": "timeout"}
    options = {name: f"{float(url_options.pop(key)) * 1000:.0f}ms" for key, name in names.items() if key in url_options}
    scheme = url_options.pop("scheme", "https")
    endpoint = url_options.pop("endpoint_override", "") or aws.configured_endpoint()
    is_virtual = url_options.pop("force_virtual_addressing", "").lower() in ("true", "1")
    options["aws_virtual_hosted_style_request"] = str(is_virtual).lower()
    if endpoint:
        endpoint_scheme, _, host = endpoint.rpartition("://")
        if is_virtual:
            host = f"{bucket}.{host}"
        address = f"{endpoint_scheme or scheme}://{host}"
        options |= {"aws_endpoint_url": address, "aws_allow_http": "true", "aws_region": aws.configured_region()}
    if "region" in url_options:
        options["aws_region"] = url_options.pop("region")
    return options
