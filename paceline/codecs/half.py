"""The half-precision codec."""

from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from paceline.codecs.core import Codec, Form, register

DTYPES = {"fp16": torch.float16, "bf16": torch.bfloat16}


@register
@dataclass(frozen=True)
class Half(Codec):
    """Cast to 16-bit floats, without error feedback. `fp16` has 11 bits of precision and clamps values beyond its
    range; `bf16` has 8 and the range of float32."""

    dtype: Literal["fp16", "bf16"] = "fp16"
    kind: ClassVar[str] = "half"
    feedback: ClassVar[bool] = False
    vectors: ClassVar[bool] = True

    def nbytes(self, form: Form) -> int:
        return 2 * form.numel

    def encode(
        self, values: Tensor, error: Tensor | None, left: Tensor, form: Form, own: Any
    ) -> tuple[list[Tensor], Any]:
        dtype = DTYPES[self.dtype]
        limit = torch.finfo(dtype).max
        return [values.clamp(-limit, limit).to(dtype)], None

    def decode(self, payload: Tensor, form: Form) -> Tensor:
        return payload.view(DTYPES[self.dtype]).float()
