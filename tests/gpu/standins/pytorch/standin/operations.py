"""Operations that PyTorch calls on a GPU, and that its build for CPUs lacks."""

from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

#: PyTorch forgets the operations of a library that is garbage.
_libraries: list[Any] = []


def add_missing_operations(torch: ModuleType, kind: str) -> None:
    def clone(storage: Any) -> Any:  # for copy.deepcopy
        whole = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
        return whole.clone().untyped_storage()

    torch.UntypedStorage.clone = clone
    stream = SimpleNamespace(is_capturing=lambda: False)
    torch.accelerator.current_stream = lambda device=None: stream
    # Without cuDNN, an LSTM or a GRU on a GPU calls these cells.
    aten = torch.library.Library("aten", "IMPL")
    aten.impl("_thnn_fused_lstm_cell", _lstm_cell, f"Autograd{kind.upper()}")
    aten.impl("_thnn_fused_gru_cell", _gru_cell, f"Autograd{kind.upper()}")
    _libraries.append(aten)
    if kind == "mps":  # the build cannot choose a kernel
        torch.nn.functional.scaled_dot_product_attention = partial(_attention, torch)


def _lstm_cell(
    inputs: Any, hidden: Any, cell: Any, input_bias: Any = None, hidden_bias: Any = None
) -> Any:
    gates = inputs + hidden if input_bias is None else inputs + hidden + input_bias + hidden_bias
    admit, forget, new, output = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + admit.sigmoid() * new.tanh()
    return output.sigmoid() * cell.tanh(), cell, gates


def _gru_cell(
    inputs: Any, hidden: Any, state: Any, input_bias: Any = None, hidden_bias: Any = None
) -> Any:
    if input_bias is not None:
        inputs, hidden = inputs + input_bias, hidden + hidden_bias
    reset, update, _ = (inputs + hidden).sigmoid().chunk(3, 1)
    *_, of_inputs = inputs.chunk(3, 1)
    *_, of_hidden = hidden.chunk(3, 1)
    new = (of_inputs + reset * of_hidden).tanh()
    return new + update * (state - new), inputs


def _attention(
    torch: ModuleType,
    query: Any,
    key: Any,
    value: Any,
    attn_mask: Any = None,
    *more: Any,
    **options: Any,
) -> Any:
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask).float().masked_fill(~attn_mask, -torch.inf)
    with torch.autocast("mps", enabled=False):
        outputs, _ = torch._scaled_dot_product_attention_math(
            query.float(), key.float(), value.float(), attn_mask, *more, **options
        )
    return outputs.to(value.dtype)
