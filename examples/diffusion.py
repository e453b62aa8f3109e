"""Train a small diffusion model on points of a spiral, with Gossip-PGA and a moving average.

    pip install matplotlib
    python examples/diffusion.py

Two workers train on Ray, on this machine. The script saves a picture of the model's samples.
"""

import argparse
import math
from pathlib import Path

import torch
from matplotlib.figure import Figure
from torch import Tensor, nn

import decentral

LEVELS = 100  # of noise


class Diffusion(nn.Module):
    """Predicts the noise that was added to a point (Ho et al. 2020, arXiv 2006.11239)."""

    def __init__(self, width: int = 128):
        super().__init__()
        self.register_buffer("beta", torch.linspace(0.01, 0.4, LEVELS).square())
        self.register_buffer("signal", (1 - self.beta).cumprod(0))
        self.register_buffer("frequencies", 2.0 ** torch.arange(6))
        layers: list[nn.Module] = []
        for inputs in 3 + 36, width, width:
            layers += [nn.Linear(inputs, width), nn.SiLU()]
        self.network = nn.Sequential(*layers, nn.Linear(width, 2))

    def forward(self, x: Tensor, level: Tensor) -> Tensor:
        inputs = torch.cat([x, level / LEVELS], dim=1)
        angles = (inputs.unsqueeze(-1) * self.frequencies).flatten(1)
        return self.network(torch.cat([inputs, angles.sin(), angles.cos()], dim=1))

    @torch.no_grad()
    def sample(self, count: int) -> Tensor:
        x = torch.randn(count, 2)
        for level in reversed(range(LEVELS)):
            beta, signal = self.beta[level], self.signal[level]
            noise = self(x, torch.full((count, 1), level))
            x = (x - beta / (1 - signal).sqrt() * noise) / (1 - beta).sqrt()
            if level > 0:
                x += beta.sqrt() * torch.randn_like(x)
        return x


def loss(model: Diffusion, batch: tuple[Tensor]) -> Tensor:
    (x,) = batch
    level = torch.randint(LEVELS, (len(x), 1), device=x.device)
    noise = torch.randn_like(x)
    signal = model.signal[level]
    noisy = signal.sqrt() * x + (1 - signal).sqrt() * noise
    return nn.functional.mse_loss(model(noisy, level), noise)


def spiral(count: int) -> Tensor:
    radius = 2 * torch.rand(count, 1).sqrt()
    angle = 2.5 * math.pi * radius
    return radius * torch.cat([angle.cos(), angle.sin()], dim=1) + 0.02 * torch.randn(count, 2)


def task(workers: int, seed: int) -> decentral.Task:
    return decentral.Task(Diffusion(), loss, train=(spiral(50_000),), test=(spiral(10_000),))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=12_000)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--out", type=Path, default=Path("runs/diffusion"))
    args = parser.parse_args()

    config = {
        "engine": "ray",
        "workers": args.workers,
        "steps": args.steps,
        "task": {"name": task, "batch_size": 512 // args.workers},
        "algorithm": {"name": "gossip_pga", "period": 8, "ddp_recipe": True},
        "topology": "one_peer_exponential",
        "optimizer": {"name": "adamw", "lr": 4e-3},
        "gradient": {"clip_norm": 1.0},
        "ema": {"decay": 0.999, "warmup": True},
        "buffers": "local",  # they are constants
        "record": {"every": 100, "evaluations": 4, "batch_size": 1000},
    }
    result = decentral.run(config, out=args.out, auto_resume=True)

    final = result.summary["final"]
    panels = {
        "data": spiral(3000),
        f"last model, test loss {final['eval_loss']:.3f}": result.model.sample(3000),
        f"moving average, test loss {final['eval_loss_ema']:.3f}": result.ema_model.sample(3000),
    }
    figure = Figure(figsize=(12, 4.2), layout="constrained")
    for axes, (title, points) in zip(figure.subplots(1, 3), panels.items(), strict=True):
        axes.scatter(points[:, 0], points[:, 1], s=2)
        axes.set(title=title, xlim=(-2.3, 2.3), ylim=(-2.3, 2.3), aspect="equal")
    figure.savefig(args.out / "samples.png")
    print(f"the samples are in {args.out / 'samples.png'}")


if __name__ == "__main__":
    main()
