"""A small model with a tokenizer, as a folder that transformers loads."""

import random
from pathlib import Path

import pytest


def write_text(path: Path) -> Path:
    """Write a text in which a model can find some order."""
    words = ["the", "of", "and", "to", "in", "he", "was", "that", "it", "his", "her", "with"]
    generator = random.Random(0)
    path.write_text(" ".join(generator.choice(words) for _ in range(20_000)))
    return path


def write_model(folder: Path, text: Path) -> Path:
    tokenizers, transformers = map(pytest.importorskip, ("tokenizers", "transformers"))
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train([str(text)], vocab_size=300, show_progress=False)
    own = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="!")
    own.save_pretrained(folder)
    sizes = {"hidden_size": 128, "intermediate_size": 512, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=300, num_hidden_layers=2, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder
