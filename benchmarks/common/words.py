"""Passages of novels as sequences of words, for language models with a vocabulary of thousands."""

import json
import re
from collections import Counter
from itertools import islice
from pathlib import Path

import torch
from torch import Tensor

CONTEXT = 32
HELD_OUT = 1024  # passages in the validation set, and in the test set


def word_passages(books: Path, vocabulary: int) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the inputs and targets, int64 [N, CONTEXT], of `train`, `validation` and `test`.

    `books` has a JSON object with a `text` on each line, of which every eighth is used. A token is
    a word in lower case or a punctuation mark. Tokens are numbered from 1 by descending frequency,
    and 0 stands for all words outside the vocabulary.
    """
    with books.open(encoding="utf-8") as lines:
        texts = [json.loads(line)["text"].lower() for line in islice(lines, 0, None, 8)]
    words = [word for text in texts for word in re.findall(r"[a-z]+|[.,;!?]", text)]
    frequent = Counter(words).most_common(vocabulary - 1)
    index = {word: rank + 1 for rank, (word, _) in enumerate(frequent)}
    rows = torch.tensor([index.get(word, 0) for word in words]).unfold(0, CONTEXT + 1, CONTEXT)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    held_out = min(HELD_OUT, len(rows) // 10)
    parts = rows.tensor_split([held_out, 2 * held_out])
    return {
        name: (part[:, :-1].contiguous(), part[:, 1:].contiguous())
        for name, part in zip(("test", "validation", "train"), parts, strict=True)
    }
