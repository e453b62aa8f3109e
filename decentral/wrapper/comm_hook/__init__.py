"""`decentral.compress_gradients`: quantized gradients for DistributedDataParallel (DDP).

`hook.py` registers the communication hook, `reducer.py` averages its buckets, and `exchanges.py`
sends its messages. `exact_parts.py` finds what must not be quantized. `hf.py` and `lightning.py`
register the hook when a Trainer has built its DDP.
"""

from typing import Any

from torch import nn

from decentral.errors import UserError
from decentral.network.codecs.quantization import Bits
from decentral.wrapper.comm_hook.hook import GradientCompression

__all__ = ["GradientCompression", "compress_gradients"]


def compress_gradients(
    model: Any, bits: Bits = 2, *, machine: int | str | None = None
) -> GradientCompression:
    """Quantize the gradients that DistributedDataParallel sends between machines.

    The processes of each machine first average their gradients exactly. All processes end with the
    same mean, so the rest of the script stays as it is with DDP. There is no state to save.

    Call this on every process, before the first backward pass. In a script that runs as a single
    process, it only prints a message. For a million parameters or more, it compiles the codec,
    which takes up to a minute the first time. The codec runs eagerly if you later change torch's
    threads or TF32 setting.

    Accumulating gradients without `no_sync` takes the memory of one more gradient. As with torch's
    own hooks, the mean ignores `join(divide_by_initial_world_size=False)`.

    Args:
        model: A `DistributedDataParallel`, a module that contains one (as `torch.compile`,
            Accelerate and Fabric return it), or the `Trainer` of transformers or Lightning.
        bits: Bits for each number of a gradient: 1, 2, 4 or 8. Two bits need about a fourteenth of
            the traffic of float32. Biases and other vectors are sent in bfloat16.
        machine: A label that only the processes of one machine share. By default it is found from
            the host name and the launcher's node rank. Pass the process's rank to quantize between
            all processes, for example to try the effect on the loss on a single machine.

    Returns:
        The state of the hook, whose `bytes_sent` counts this process's traffic to other machines.

    Raises:
        UserError: If the model has no DDP, uses FSDP or has another communication hook, or if
            `bits` is not allowed or differs between processes. With a Trainer, errors about the
            model are raised when training begins.
    """
    compression = GradientCompression(bits, machine)
    if isinstance(model, nn.Module):
        compression.register(model)
        return compression
    # By name, so that neither package is imported unless the script uses it.
    trainers = [kind for kind in type(model).__mro__ if kind.__name__ == "Trainer"]
    packages = {kind.__module__.partition(".")[0] for kind in trainers}
    if "transformers" in packages:
        from decentral.wrapper.comm_hook.hf import add_callback
    elif packages & {"lightning", "pytorch_lightning"}:
        from decentral.wrapper.comm_hook.lightning import add_callback
    else:
        raise UserError(
            "must be a DistributedDataParallel, or the Trainer of transformers or Lightning; got"
            f" {type(model).__name__}",
            "model",
        )
    compression.check_bits()
    add_callback(model, compression)
    return compression
