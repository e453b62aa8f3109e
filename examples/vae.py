"""Train a variational autoencoder on handwritten digits, with Gossip-PGA and an annealed KL weight.

    pip install matplotlib
    python examples/vae.py

Four workers train on Ray, on this machine. The script saves a picture of reconstructed and new
digits. The data are the 1,797 images of Alpaydin and Kaynak (UCI, 1998) that scikit-learn ships.
"""

import argparse
from pathlib import Path

import torch
from matplotlib.figure import Figure
from sklearn.datasets import load_digits
from torch import Tensor, nn

import decentral

PIXELS, LATENT = 64, 8


class Vae(nn.Module):
    """A variational autoencoder (Kingma and Welling 2014, arXiv 1312.6114)."""

    def __init__(self, width: int = 128):
        super().__init__()
        self.encoder = nn.Sequential(
            nn.Linear(PIXELS, width), nn.ReLU(), nn.Linear(width, 2 * LATENT)
        )
        self.decoder = nn.Sequential(nn.Linear(LATENT, width), nn.ReLU(), nn.Linear(width, PIXELS))
        self.kl_weight = 1.0

    def forward(self, images: Tensor) -> tuple[Tensor, Tensor]:
        """Return the logits of the reconstructed pixels, and the KL divergence of each code."""
        mean, log_variance = self.encoder(images).chunk(2, dim=1)
        code = mean + (log_variance / 2).exp() * torch.randn_like(mean)
        kl = (mean.square() + log_variance.exp() - 1 - log_variance).sum(1) / 2
        return self.decoder(code), kl


def loss(model: Vae, batch: tuple[Tensor]) -> dict[str, Tensor]:
    (images,) = batch
    logits, kl = model(images)
    reconstruction = PIXELS * nn.functional.binary_cross_entropy_with_logits(logits, images)
    total = reconstruction + model.kl_weight * kl.mean()
    return {"loss": total, "reconstruction": reconstruction, "kl": kl.mean()}


def anneal(model: Vae, now: decentral.Now) -> None:
    """Raise the KL weight from 0 to 1 in the first half (Bowman et al. 2016, arXiv 1511.06349)."""
    model.kl_weight = min(1.0, 2 * now.step / now.steps)


def digits() -> Tensor:
    return torch.tensor(load_digits().data / 16, dtype=torch.float32)


def task(workers: int, seed: int) -> decentral.Task:
    train, test = digits().split(1500)
    return decentral.Task(Vae(), loss, train=(train,), test=(test,), before_step=anneal)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=100)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--out", type=Path, default=Path("runs/vae"))
    args = parser.parse_args()

    config = {
        "engine": "ray",
        "workers": args.workers,
        "epochs": args.epochs,
        "task": {"name": task, "batch_size": 16},
        "algorithm": {"name": "gossip_pga", "period": 8},
        "topology": "ring",
        "optimizer": {"name": "adam", "lr": 5e-3},
        "record": {"every": 50, "evaluations": 4},
    }
    result = decentral.run(config, out=args.out, auto_resume=True)
    print(result)

    with torch.no_grad():
        images = digits()[-12:]
        rows = {
            "test digits": images,
            "reconstructed": result.model(images)[0].sigmoid(),
            "new": result.model.decoder(torch.randn(len(images), LATENT)).sigmoid(),
        }
    figure = Figure(figsize=(9, 3.2), layout="constrained")
    for axes, (title, row) in zip(figure.subplots(len(rows)), rows.items(), strict=True):
        side_by_side = torch.cat([*row.view(-1, 8, 8)], dim=1)
        axes.imshow(side_by_side.numpy(), cmap="gray_r", vmin=0, vmax=1)
        axes.set(title=title, xticks=[], yticks=[])
    figure.savefig(args.out / "digits.png")
    print(f"the digits are in {args.out / 'digits.png'}")


if __name__ == "__main__":
    main()
