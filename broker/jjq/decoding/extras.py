"""The optional libraries that formats need."""

import importlib

from jjq.base.extras import MissingExtra, install_advice

_MODULES = {"avro": ["fastavro"], "protobuf": ["ptars", "google.protobuf", "google.type", "grpc_tools"]}


def require_extra(extra: str) -> None:
    for module in _MODULES[extra]:
        try:
            importlib.import_module(module)
        except ImportError as error:
            raise MissingExtra(
                f"the format {extra} needs {module} from the extra `{extra}`; {install_advice(extra)}"
            ) from error
