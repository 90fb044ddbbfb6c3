"""Converts the tensors of libraries such as PyTorch to NumPy arrays, without importing those libraries.

A writer applies `as_numpy` to a value before it examines the value's type. The rules for NumPy then apply to tensors.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.rejections import UnfitValue
from rayqueue.common.util.error_text import first_line

# DLPack's device types for the CPU's memory, and for the parts of it that CUDA and ROCm have pinned.
_HOST_DEVICES = (1, 3, 11)
# NumPy lacks these types of PyTorch. A float32 represents each of their values exactly.
_NARROW_FLOATS = re.compile("bfloat16|float8")
_NUMBER_TYPES = frozenset({int, float})


def is_tensor(value: Any) -> bool:
    return is_tensor_type(type(value))  # type: ignore[arg-type]


@lru_cache(maxsize=1024)
def is_tensor_type(kind: Any) -> bool:
    """Returns whether a class supports DLPack, and does not belong to NumPy or Arrow."""
    return hasattr(kind, "__dlpack__") and not issubclass(kind, (np.ndarray, np.generic, pa.Array))


def as_numpy(value: Any) -> Any:
    """Returns a tensor as a NumPy array, which can share its memory. It returns any other value unchanged.

    A tensor without dimensions, such as a loss, becomes a NumPy scalar. The gradient of a tensor is ignored.

    Raises:
        UnfitValue: The tensor is on another device than the CPU, or has no equivalent in NumPy.
    """
    if not is_tensor(value):
        return value
    try:
        # PyTorch's attribute takes a fraction of the time of its method for DLPack.
        is_on_host = getattr(value, "is_cpu", False) is True or value.__dlpack_device__()[0] in _HOST_DEVICES
        array = _to_array(value) if is_on_host else None
    except Exception as error:  # Each library has its own errors, for example for a sparse tensor.
        reason = f"NumPy cannot read the tensor: {first_line(error).rstrip('.')}"
        raise UnfitValue(reason, "Pass a dense tensor on the CPU.") from error
    if array is None:
        raise UnfitValue("the tensor is not on the CPU", "Copy it there first, as tensor.cpu() does in PyTorch.")
    return array if array.ndim else array[()]


def _to_array(tensor: Any) -> np.ndarray[Any, Any]:
    if getattr(tensor, "requires_grad", False):
        tensor = tensor.detach()
    is_narrow_float = _NARROW_FLOATS.search(str(getattr(tensor, "dtype", "")))
    if is_narrow_float and hasattr(tensor, "float"):
        tensor = tensor.float()
    return np.asarray(tensor) if hasattr(tensor, "__array__") else np.from_dlpack(tensor)


def nested_as_numpy(value: Any) -> Any:
    """Applies `as_numpy` at every depth of lists, tuples and dicts, for a conversion that NumPy or Arrow performs."""
    if isinstance(value, dict):
        return {key: nested_as_numpy(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return value if _NUMBER_TYPES.issuperset(map(type, value)) else list(map(nested_as_numpy, value))
    return as_numpy(value)
