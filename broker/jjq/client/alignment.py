"""Aligns received batches. gRPC delivers them at any address, and Arrow's query engine warns about each such buffer."""

import pyarrow as pa

# Newer versions of pyarrow copy only the buffers that need it, which excludes the bytes of text and binary values.
READ_OPTIONS = (
    pa.ipc.IpcReadOptions(ensure_alignment=pa.ipc.Alignment.DataTypeSpecific) if hasattr(pa.ipc, "Alignment") else None
)


def align_batch(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Returns a batch with aligned buffers. It is copied if this version of pyarrow cannot align it on receipt."""
    return batch.copy_to(pa.default_cpu_memory_manager()) if READ_OPTIONS is None else batch
