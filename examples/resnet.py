"""Train a ResNet-18 with Gossip-PGA on the images in FOLDER/train/CLASS/ and FOLDER/val/CLASS/.

    pip install pillow
    python examples/resnet.py FOLDER                                        # simulated
    python examples/resnet.py FOLDER --address auto --machines 4 --gpus 8   # on a Ray cluster

All machines must see FOLDER at the same path. See docs/gpu_clusters.md.
"""

import argparse
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor, nn

import decentral


class ImageFolder(torch.utils.data.Dataset):
    def __init__(self, folder: Path, classes: list[str], size: int, augment: bool):
        suffixes = Image.registered_extensions()
        self.files = sorted(f for f in folder.glob("*/*") if f.suffix.lower() in suffixes)
        self.targets = [classes.index(file.parent.name) for file in self.files]
        self.size, self.augment = size, augment

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        with Image.open(self.files[index]) as file:
            image = ImageOps.fit(file.convert("RGB"), (self.size, self.size))
        x = torch.from_numpy(np.array(image)).permute(2, 0, 1) / 64 - 2
        if self.augment:  # decentral seeds torch for each worker and step
            pad = self.size // 8
            top, left = torch.randint(2 * pad + 1, (2,)).tolist()
            x = nn.functional.pad(x, [pad] * 4)[:, top : top + self.size, left : left + self.size]
            x = x.flip(-1) if torch.rand(()) < 0.5 else x
        return x, self.targets[index]


def conv_norm(inputs: int, outputs: int, kernel: int = 3, stride: int = 1) -> nn.Module:
    conv = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs: int, stride: int):
        super().__init__()
        outputs = inputs * stride
        self.first, self.second = conv_norm(inputs, outputs, 3, stride), conv_norm(outputs, outputs)
        self.shortcut = conv_norm(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        return (self.shortcut(x) + self.second(self.first(x).relu())).relu()


def resnet18(classes: int, width: int) -> nn.Module:
    layers = [conv_norm(3, width), nn.ReLU()]
    for stride in (1, 1, 2, 1, 2, 1, 2, 1):
        layers.append(Block(width, stride))
        width *= stride
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, classes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--address", help="of a Ray cluster; without it, the run is simulated")
    parser.add_argument("--machines", type=int, default=4)
    parser.add_argument("--gpus", type=int, default=0, help="of each machine")
    parser.add_argument("--epochs", type=int, default=30)
    parser.add_argument("--batch-size", type=int, default=128, help="of each machine")
    parser.add_argument("--size", type=int, default=32, help="pixels on each side of an image")
    parser.add_argument("--width", type=int, default=64, help="channels of the first layer")
    parser.add_argument("--out", default="runs/resnet")
    args = parser.parse_args()

    folder = args.folder.absolute()
    classes = sorted(path.name for path in (folder / "train").iterdir() if path.is_dir())
    torch.manual_seed(0)
    task = decentral.Task(
        model=resnet18(len(classes), args.width),
        loss=nn.functional.cross_entropy,
        train=ImageFolder(folder / "train", classes, args.size, augment=True),
        test=ImageFolder(folder / "val", classes, args.size, augment=False),
    )
    config = {
        "workers": args.machines,
        "epochs": args.epochs,
        "task": {"name": task, "batch_size": args.batch_size},
        "algorithm": {"name": "gossip_pga", "period": 6},
        "topology": "one_peer_exponential",
        "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9, "weight_decay": 5e-4},
        "lr_schedule": "cosine",
    }
    if args.address:
        config["engine"] = "ray"
        config["ray"] = {
            "address": args.address,
            "gpus_per_worker": args.gpus,
            "processes_per_worker": args.gpus or 1,
            "cpus_per_worker": args.gpus or 1,
            "fsdp": False,  # each GPU has the whole model, as in DDP
            "readers": 2,
        }
    elif args.gpus:
        config["sim"] = {"device": "cuda"}
    result = decentral.run(config, out=args.out)
    print(f"accuracy {result.summary['final']['eval_accuracy']:.3f}")


if __name__ == "__main__":
    main()
