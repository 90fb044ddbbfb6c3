"""A stand-in for the tensors of PyTorch, which the tests do not require."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

CPU, CUDA = 1, 2


class Tensor:
    """Has the array protocols of `torch.Tensor`, and refuses a conversion to NumPy in the same cases."""

    def __init__(self, array: Any, requires_grad: bool = False, dtype: str = "", device_type: int = CPU) -> None:
        self._array = np.asarray(array)
        self._device_type = device_type
        self.requires_grad = requires_grad
        self.dtype = f"torch.{dtype or self._array.dtype}"

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        if self.requires_grad:
            raise RuntimeError("The tensor requires a gradient.")
        if self.dtype == "torch.bfloat16":
            raise TypeError("NumPy has no bfloat16.")
        return np.asarray(self._array, dtype)

    def __dlpack__(self, **options: Any) -> Any:
        return np.asarray(self).__dlpack__(**options)

    def __dlpack_device__(self) -> tuple[int, int]:
        return self._device_type, 0

    def __len__(self) -> int:
        return len(self._array)

    def __getitem__(self, index: Any) -> Tensor:
        return Tensor(self._array[index], self.requires_grad, self.dtype.removeprefix("torch."), self._device_type)

    def detach(self) -> Tensor:
        return Tensor(self._array, False, self.dtype.removeprefix("torch."), self._device_type)

    def float(self) -> Tensor:
        return Tensor(self._array.astype(np.float32), self.requires_grad, "", self._device_type)


def tensor_factory(library: str) -> Callable[..., Any]:
    """Returns a function that makes a tensor of an array. It skips the test if the library is a missing PyTorch."""
    if library == "stand-in":
        return lambda array, is_on_cpu=True, **options: Tensor(array, device_type=CPU if is_on_cpu else CUDA, **options)
    torch = pytest.importorskip("torch")

    def create(array: Any, is_on_cpu: bool = True, requires_grad: bool = False, dtype: str = "") -> Any:
        tensor = torch.from_numpy(np.asarray(array))
        tensor = tensor.to(getattr(torch, dtype)) if dtype else tensor
        return tensor.to("cpu" if is_on_cpu else "meta").requires_grad_(requires_grad)

    return create
