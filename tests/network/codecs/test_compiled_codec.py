"""The codec under torch.compile."""

import math
import shutil

import pytest
import torch

from decentral.algorithms import PRESETS
from decentral.network.codecs import quantization_kernels
from decentral.network.codecs.quantization import BITS, Quantizer, compile_codec

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def eager_again(monkeypatch):
    for kernel in (quantization_kernels.encode, quantization_kernels.decode_mean):
        monkeypatch.setattr(kernel, "_compiled", None)
    yield
    torch.compiler.reset()


def results(bits, groups, size, unbiased, pairs, block_size=32):
    x = torch.randn(2, groups, size, generator=torch.Generator().manual_seed(0)).pow(3)
    x[:, 0], x[:, 1] = 0, 1e-30
    x[0, 2, 5] = math.inf
    codec = Quantizer(bits, size, block_size, unbiased)
    records = codec.encode(x)
    decoded = codec.decode_mean(*records) if pairs else codec.decode(records)
    return records[:, 3:], decoded  # the levels of an infinite group are arbitrary


@pytest.mark.skipif(shutil.which("g++") is None, reason="torch.compile needs a C++ compiler")
@pytest.mark.parametrize(("bits", "pairs"), [(2, True), *((bits, False) for bits in BITS)])
@pytest.mark.nightly
def test_one_compilation_gives_the_eager_bits_for_all_sizes(bits, pairs):
    sizes = (5, 64), (1000, 192), (32, 96), (20_001, 128)
    cases = [(bits, *size, unbiased, pairs) for size in sizes for unbiased in {True, pairs}]
    narrow = bits, 7, 48, True, pairs, 16
    expected = [results(*case) for case in (*cases, narrow)]
    assert compile_codec(bits, "cpu", contracting=not pairs, pairs=pairs)
    with torch.autograd.profiler.profile() as profile, torch.autocast("cpu"):
        found = [results(*case) for case in (*cases, narrow)]
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)
    compiled = [each for each in profile.function_events if "Torch-Compiled Region" in each.name]
    assert len(compiled) == 2 * len(cases)


def test_without_a_compiler_the_codec_warns_and_runs_eagerly(monkeypatch, caplog):
    def no_compiler(graph, inputs):
        raise FileNotFoundError("g++")

    original, expected = torch.compile, results(2, 9, 64, True, False)
    monkeypatch.setattr(torch, "compile", lambda f, **_: original(f, backend=no_compiler))
    assert not compile_codec(2, "cpu")
    assert "requires a C++ compiler" in caplog.text
    found = results(2, 9, 64, True, False)
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def test_only_large_models_in_long_runs_compile():
    quantized = PRESETS["parallel_sgd"](bits=2)
    assert quantized.compiles_codec(10**7)
    assert quantized.compiles_codec(10**7, steps=1000)
    assert not quantized.compiles_codec(10**7, steps=10)
    assert not quantized.compiles_codec(10**4)
    assert not PRESETS["parallel_sgd"]().compiles_codec(10**7)


def test_a_codec_that_loses_its_compiled_code_says_so(monkeypatch, caplog):
    original, expected = torch.compile, results(2, 9, 64, True, False)
    monkeypatch.setattr(torch, "compile", lambda f, **_: original(f, dynamic=True, backend="eager"))
    assert compile_codec(2, "cpu")
    results(2, 9, 64, True, False)
    assert not caplog.text
    threads = torch.get_num_threads()
    torch.set_num_threads(threads + 1)
    try:
        found = results(2, 9, 64, True, False)
    finally:
        torch.set_num_threads(threads)
    assert "the codec runs without its compiled code" in caplog.text
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)
