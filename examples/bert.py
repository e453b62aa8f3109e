"""Pre-train a small BERT on a text file, with LAMB and Gossip-PGA.

    pip install 'transformers[torch]>=5.27'
    python examples/bert.py book.txt            # four simulated machines
    python examples/bert.py book.txt --gpus 8   # on a Ray cluster, with 8 GPUs in each machine

Run the second command on a node of the cluster. See docs/gpu_clusters.md.
"""

import argparse
from pathlib import Path

import torch
from transformers import AutoTokenizer, BertConfig, BertForMaskedLM, DataCollatorForLanguageModeling

import decentral

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", type=Path)
parser.add_argument("--gpus", type=int, default=0, help="of each machine; 0 simulates the machines")
parser.add_argument("--machines", type=int, default=4)
parser.add_argument("--steps", type=int, default=300)
parser.add_argument("--batch-size", type=int, default=8, help="of each machine")
parser.add_argument("--length", type=int, default=32, help="tokens in a sample")
parser.add_argument("--width", type=int, default=128, help="a multiple of 64; BERT-base has 768")
parser.add_argument("--layers", type=int, default=2, help="BERT-base has 12")
parser.add_argument("--tokenizer", default="google-bert/bert-base-uncased")
parser.add_argument("--out", default="runs/bert")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.tokenizer)
text = args.text.read_text(encoding="utf-8-sig")
tokens = torch.tensor(tokenizer(text, add_special_tokens=False, verbose=False).input_ids)
samples = [{"input_ids": ids} for ids in tokens.unfold(0, args.length, args.length)]
held_out = min(len(samples) // 10, 256)

torch.manual_seed(0)
sizes = {"hidden_size": args.width, "intermediate_size": 4 * args.width}
sizes |= {"num_hidden_layers": args.layers, "num_attention_heads": args.width // 64}
task = decentral.Task(
    model=BertForMaskedLM(BertConfig(vocab_size=len(tokenizer), **sizes)),  # computes its own loss
    train=samples[held_out:],
    test=samples[:held_out],
    collate=DataCollatorForLanguageModeling(tokenizer),  # masks other tokens in each batch
)
decay = {"weight_decay": 0.01, "weight_decay_exclude": "norms_and_biases"}
config = {
    "workers": args.machines,
    "steps": args.steps,
    "task": {"name": task, "batch_size": args.batch_size},
    "algorithm": {"name": "gossip_pga", "period": 6},
    "topology": "one_peer_exponential",
    "optimizer": {"name": "lamb", "lr": 0.01, "always_adapt": False, **decay},  # as in apex
    "lr_schedule": {"name": "wsd", "warmup_ratio": 0.1},
    "gradient": {"clip_norm": 1.0, "mean_over": "targets"},
}
if args.gpus:
    config["engine"] = "ray"
    config["ray"] = {"address": "auto", "fsdp": False}  # each GPU has the whole model, as in DDP
    config["ray"] |= {"gpus_per_worker": args.gpus, "processes_per_worker": args.gpus}
result = decentral.run(config, out=args.out)
result.model.save_pretrained(Path(args.out, "model"))
print(f"loss on masked test tokens {result.summary['final']['eval_loss']:.3f}")
