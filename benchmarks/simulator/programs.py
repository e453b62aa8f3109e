"""Small models of the kinds that users bring, each with its loss and random data."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.data import Dataset, TensorDataset

SAMPLES, CLASSES = 4096, 10


class Program(NamedTuple):
    """What a user passes. With `collate`, the first entry of a batch is the model's input."""

    model: nn.Module
    data: Any
    loss: Callable[[Any, Tensor], Tensor] = F.cross_entropy
    collate: Callable[[list[Any]], Any] | None = None


class MLP(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU())
        self.head = nn.Linear(64, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(x))


class KeepingMLP(MLP):
    def forward(self, x: Tensor) -> Tensor:
        self.features = self.body(x)
        return self.head(self.features)


class Residual(nn.Sequential):
    def forward(self, input: Tensor) -> Tensor:
        return input + super().forward(input)


class Mean(nn.Module):
    def __init__(self, *axes: int):
        super().__init__()
        self.axes = axes

    def forward(self, x: Tensor) -> Tensor:
        return x.mean(self.axes)


class LastOutput(nn.Module):
    def forward(self, results: tuple[Tensor, Any]) -> Tensor:
        return results[0][:, -1]


class Augmented(Dataset[tuple[Tensor, Tensor]]):
    def __init__(self, data: TensorDataset):
        self.x, self.y = data.tensors

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.x[index] + 0.1 * torch.randn(32), self.y[index]


class VAE(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 32))
        self.decoder = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 784))

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        mean, log_variance = self.encoder(x).chunk(2, -1)
        z = mean + torch.randn_like(mean) * (log_variance / 2).exp()
        return self.decoder(z), (mean**2 + log_variance.exp() - log_variance - 1).sum(-1) / 2


def evidence_bound(output: tuple[Tensor, Tensor], x: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(output[0], x) + output[1].mean() / 784


class UNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.low, self.last = (
            nn.Sequential(nn.Conv2d(a, b, 3, padding=1), nn.GroupNorm(4, b), nn.SiLU())
            for a, b in [(1, 8), (8, 16), (16, 8)]
        )
        self.up, self.head = nn.ConvTranspose2d(16, 8, 2, 2), nn.Conv2d(8, 2, 1)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        return self.head(self.last(torch.cat([x, self.up(self.low(F.max_pool2d(x, 2)))], 1)))


class Decoder(nn.Module):
    """A language model with causal attention, dropout and tied embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(100, 48), nn.Parameter(torch.zeros(24, 48))
        self.attention = nn.Linear(48, 3 * 48)
        self.mlp = Residual(nn.LayerNorm(48), nn.Linear(48, 192), nn.GELU(), nn.Linear(192, 48))
        self.norm, self.dropout = nn.LayerNorm(48), nn.Dropout(0.1)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.dropout(self.tokens(tokens) + self.positions)
        q, k, v = self.attention(self.norm(x)).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        seen = F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)
        return (self.mlp(x + self.dropout(seen)) @ self.tokens.weight.T / 48).mT


class PackedLSTM(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.lstm = nn.Embedding(500, 32), nn.LSTM(32, 96)
        self.head = nn.Sequential(nn.Dropout(0.2), nn.Linear(96, CLASSES))

    def forward(self, tokens: Tensor) -> Tensor:
        lengths = tokens.count_nonzero(1)
        packed = pack_padded_sequence(self.tokens(tokens), lengths, True, enforce_sorted=False)
        return self.head(self.lstm(packed)[1][0][0])


def labelled(inputs: Tensor) -> TensorDataset:
    return TensorDataset(inputs, torch.randint(CLASSES, (SAMPLES,)))


def numbers(*shape: int) -> TensorDataset:
    return labelled(torch.randn(SAMPLES, *shape))


def texts(vocabulary: int) -> TensorDataset:
    return labelled(torch.randint(vocabulary, (SAMPLES, 20)))


def sentences() -> list[tuple[Tensor, Tensor]]:
    lengths = torch.randint(5, 31, (SAMPLES,)).tolist()
    return [(torch.randint(1, 500, (n,)), torch.randint(CLASSES, ())) for n in lengths]


def stacked(samples: list[Any]) -> tuple[Tensor, ...]:
    return tuple(map(torch.stack, zip(*samples, strict=True)))


def padded(samples: list[Any]) -> tuple[Tensor, Tensor]:
    tokens, labels = zip(*samples, strict=True)
    return pad_sequence([*tokens], batch_first=True), torch.stack(labels)


def classifier(*layers: nn.Module, width: int) -> nn.Module:
    return nn.Sequential(*layers, nn.Linear(width, CLASSES))


def deep() -> Program:
    blocks = (Residual(nn.LayerNorm(32), nn.Linear(32, 32), nn.GELU()) for _ in range(20))
    return Program(classifier(*blocks, width=32), numbers(32))


def lenet() -> Program:
    layers: list[nn.Module] = []
    for channels in (1, 10), (10, 20):
        layers += nn.Conv2d(*channels, 5), nn.MaxPool2d(2), nn.ReLU()
    layers += nn.Flatten(), nn.Linear(320, 50), nn.ReLU(), nn.Dropout()
    return Program(classifier(*layers, width=50), numbers(1, 28, 28))


def resnet() -> Program:
    def block(channels: int) -> list[nn.Module]:
        return [nn.Conv2d(channels, 16, 3, padding=1, bias=False), nn.BatchNorm2d(16), nn.ReLU()]

    blocks = (Residual(*block(16)) for _ in range(4))
    return Program(classifier(*block(3), *blocks, Mean(2, 3), width=16), numbers(3, 16, 16))


def lstm() -> Program:
    layers = nn.Embedding(80, 8), nn.LSTM(8, 32, batch_first=True), LastOutput()
    return Program(classifier(*layers, width=32), texts(80))


def encoder() -> Program:
    layers = nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 4, 64, batch_first=True), 2)
    return Program(classifier(nn.Embedding(80, 32), layers, Mean(1), width=32), texts(80))


def embeddings() -> Program:
    return Program(classifier(nn.Embedding(20_000, 16), Mean(1), width=16), texts(20_000))


def vae() -> Program:
    images = torch.rand(SAMPLES, 784)
    return Program(VAE(), TensorDataset(images, images), evidence_bound)


def unet() -> Program:
    images = torch.randn(SAMPLES, 1, 24, 24)
    return Program(UNet(), TensorDataset(images, (images[:, 0] > 0).long()))


def decoder() -> Program:
    tokens = torch.randint(100, (SAMPLES, 25))
    return Program(Decoder(), TensorDataset(tokens[:, :-1], tokens[:, 1:]))


def padded_gru() -> Program:
    gru = nn.GRU(32, 48, batch_first=True, bidirectional=True)
    layers = nn.Embedding(500, 32, padding_idx=0), gru, LastOutput(), nn.Dropout(0.2)
    return Program(classifier(*layers, width=96), sentences(), collate=padded)


# The simulator's rules were developed with these programs.
TUNED: dict[str, Callable[[], Program]] = {
    "mlp": lambda: Program(MLP(), numbers(32)),
    "deep": deep,
    "lenet": lenet,
    "resnet": resnet,
    "lstm": lstm,
    "encoder": encoder,
    "embeddings": embeddings,
    "kept_activation": lambda: Program(KeepingMLP(), numbers(32)),
    "augmented": lambda: Program(MLP(), Augmented(numbers(32))),
    "collated": lambda: Program(MLP(), numbers(32), collate=stacked),
}
OTHERS: dict[str, Callable[[], Program]] = {
    "vae": vae,
    "unet": unet,
    "decoder": decoder,
    "padded_gru": padded_gru,
    "packed_lstm": lambda: Program(PackedLSTM(), sentences(), collate=padded),
}
